//! Support for the fuzzers. Their checks live in the crates under test, whose regular tests also run them.

#[path = "../node-image/tests/fuzz/checks/mod.rs"]
pub mod checks;
#[path = "../node-image/tests/commands/mod.rs"]
pub mod commands;

use std::path::Path;

/// Adds seeds to a fuzzer's corpus. Call it from `init`, which runs before libFuzzer loads the corpus.
pub fn seed(fuzzer: &str, seeds: Vec<Vec<u8>>) {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(fuzzer);
    std::fs::create_dir_all(&corpus).expect("cannot create the corpus directory");
    for (number, seed) in seeds.iter().enumerate() {
        std::fs::write(corpus.join(format!("seed-{number}")), seed).expect("cannot write a seed");
    }
}
