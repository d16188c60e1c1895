//! Options that make a node keep all values on disk.

/// Spills each command's values to disk right after it runs.
pub const ALL_COLD: [&str; 6] = ["--kv-tiering", "yes", "--kv-tiering-all-cold", "yes", "--maxmemory", "4gb"];

/// Combined with [`ALL_COLD`], disables the compact encodings so that even the smallest collections are
/// chunked.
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
