//! The options of nodes that keep no value in memory.

/// The values of each command go to the disk after it.
pub const ALL_COLD: [&str; 6] = ["--kv-tiering", "yes", "--kv-tiering-all-cold", "yes", "--maxmemory", "4gb"];

/// With [`ALL_COLD`], these have even the smallest collections in parts: they get no small encoding.
pub const IN_PARTS: [&str; 10] = [
    "--hash-max-listpack-entries",
    "0",
    "--set-max-intset-entries",
    "0",
    "--set-max-listpack-entries",
    "0",
    "--zset-max-listpack-entries",
    "0",
    "--list-max-listpack-size",
    "1",
];
