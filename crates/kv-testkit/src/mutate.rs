//! Runs a fuzz check without a fuzzer.

/// Checks the seeds and random mutations of them. `SEED` replays a failure.
pub fn check_seeds(check: fn(&[u8]), seeds: &[Vec<u8>], changed: usize) {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    seeds.iter().for_each(|seed| check(seed));
    for _ in 0..changed {
        let mut input = random.choice(seeds).unwrap().clone();
        for _ in 0..random.usize(..8) {
            let at = random.usize(..=input.len());
            match random.u8(..4) {
                0 => input.truncate(at),
                1 => input.insert(at, random.u8(..)),
                2 => input.extend_from_within(at..),
                _ => input.iter_mut().skip(at).take(1).for_each(|byte| *byte ^= 1 << random.u8(..8)),
            }
        }
        check(&input);
    }
}
