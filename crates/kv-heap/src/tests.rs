use super::fuzz::Block;
use super::*;

#[test]
fn fuzz_seeds() {
    kv_testkit::check_seeds(fuzz::check, &fuzz::seeds(), 30);
}

#[test]
fn blocks_keep_their_bytes_while_threads_allocate_purge_and_plan() {
    let heap = Heap::new();
    let work = |seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut blocks: Vec<Block<'_>> = Vec::new();
        for round in 0..12_000 {
            // Few sizes, so that slabs fill up and are emptied.
            let size = random.choice([1, 48, 1000, 5000, 40_000, LARGEST, LARGEST + 1]).unwrap();
            let any = random.usize(..blocks.len().max(1));
            let grows = round / 2000 % 2 == 0;
            match random.u8(..100) {
                0 => heap.purge().for_each(drop),
                1 => drop(heap.plan()),
                2..20 if !blocks.is_empty() => blocks[any].resize(size),
                20..40 if !blocks.is_empty() => drop(blocks.swap_remove(any)),
                _ if !grows && !blocks.is_empty() => drop(blocks.swap_remove(any)),
                _ => blocks.push(Block::new(&heap, size, 1 << random.u8(..6), random.u8(1..))),
            }
        }
    };
    std::thread::scope(|scope| (0..3).for_each(|seed| _ = scope.spawn(move || work(seed))));
    assert_eq!(heap.allocated(), 0);
}

#[test]
fn moving_what_the_plan_names_fills_the_holes() {
    let (heap, mut random) = (Heap::new(), fastrand::Rng::with_seed(1));
    let pages = |blocks: &[Block<'_>]| {
        blocks.iter().map(|block| block.start.addr() / 4096).collect::<hashbrown::HashSet<_>>().len()
    };
    let mut blocks: Vec<_> = (0..40_000).map(|_| Block::new(&heap, 256, 1, 7)).collect();
    blocks.retain(|_| random.u8(..10) < 7);
    assert!(pages(&blocks) > 2400);
    let plan = heap.plan();
    let named = blocks.iter_mut().filter(|block| plan.moves(block.start.addr()));
    let moved = named.map(|block| *block = Block::new(&heap, 256, 1, 7)).count();
    assert_eq!(pages(&blocks), blocks.len().div_ceil(16));
    assert!(moved < 40_000 - blocks.len(), "no more moves than holes");
    assert!(heap.plan().slabs.is_empty());
}

#[test]
fn pages_that_are_mapped_in_advance_are_few_and_are_returned() {
    const SIZE: usize = 4096;
    let heap = Heap::new();
    let resident = || lock(&heap.classes[class::of(SIZE)]).open.first().unwrap().with(|slab| slab.resident());
    let mut blocks: Vec<_> = (0..16 * SLAB / SIZE).map(|_| Block::new(&heap, SIZE, 1, 7)).collect();
    blocks.push(Block::new(&heap, SIZE, 1, 7));
    let page = chunk::page_size();
    assert!((32 * 1024..=40 * 1024 + page).contains(&resident()), "{}", resident());
    assert_eq!(heap.grown(), (16 * SLAB + resident()) as u64);
    heap.purge().for_each(drop);
    assert_eq!(resident(), page);
}

#[test]
fn a_block_keeps_its_bytes_when_it_moves_into_and_out_of_its_own_mapping() {
    let heap = Heap::new();
    let mut block = Block::new(&heap, MAPPED_FROM - 1, 8, 7);
    for size in [MAPPED_FROM, 2 * MAPPED_FROM + 1, MAPPED_FROM + 1, LARGEST + 1, MAPPED_FROM, 64] {
        block.resize(size);
        assert_eq!(heap.allocated(), size as u64);
    }
}
