//! Formats sizes for the status and the command line.

/// Formats a byte count in Redis's human-readable style, such as `1.50M`.
pub fn size(bytes: u64) -> String {
    const UNITS: [(&str, u32); 4] = [("T", 40), ("G", 30), ("M", 20), ("K", 10)];
    let unit = UNITS.iter().find(|(_, bits)| bytes >> bits > 0);
    unit.map_or_else(
        || format!("{bytes}B"),
        |(name, bits)| {
            let hundredths = (u128::from(bytes) * 100) >> bits;
            format!("{}.{:02}{name}", hundredths / 100, hundredths % 100)
        },
    )
}
