//! Formats tables, ages and sizes in the style of kubectl and Redis.

use clap::ValueEnum;

use super::{Failure, print};
pub(crate) use kv_engine::byte_size::size;

/// Output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable table.
    Table,
    /// Machine-readable JSON.
    Json,
    /// YAML.
    Yaml,
}

impl Format {
    /// Prints a value as YAML or JSON. Fails if the output cannot be written.
    pub(crate) fn print(self, value: &serde_json::Value) -> Result<(), Failure> {
        let text = match self {
            Self::Yaml => serde_saphyr::to_string(value)?,
            Self::Table | Self::Json => serde_json::to_string_pretty(value)?,
        };
        Ok(print(text.trim_end())?)
    }
}

/// Aligns rows into columns, as kubectl does.
pub(crate) fn columns(rows: &[Vec<String>]) -> Vec<String> {
    let widths: Vec<usize> = (0..rows.iter().map(Vec::len).max().unwrap_or(0))
        .map(|column| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.chars().count()).max())
        .map(Option::unwrap_or_default)
        .collect();
    let line = |row: &Vec<String>| {
        let cells: Vec<_> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        cells.join("   ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

/// Builds a table row from string slices.
pub(crate) fn words(row: &[&str]) -> Vec<String> {
    row.iter().map(|word| (*word).to_owned()).collect()
}

/// Formats an age the way kubectl does.
pub(crate) fn age(seconds: i64) -> String {
    match seconds {
        ..120 => format!("{}s", seconds.max(0)),
        120..600 if seconds % 60 != 0 => format!("{}m{}s", seconds / 60, seconds % 60),
        120..7200 => format!("{}m", seconds / 60),
        7200..172_800 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [vec!["A".into(), "LONG".into()], vec!["longer".into(), "x".into()]];
        assert_eq!(columns(&rows), ["A        LONG", "longer   x"]);
    }

    #[test]
    fn ages_are_short() {
        let ages: Vec<_> = [-1, 0, 119, 120, 150, 3600, 7200, 172_800].map(age).into();
        assert_eq!(ages, ["0s", "0s", "119s", "2m", "2m30s", "60m", "2h", "2d"]);
    }

    #[test]
    fn sizes_are_short() {
        assert_eq!([0, 1023, 1536, 3 << 30].map(size), ["0B", "1023B", "1.50K", "3.00G"]);
    }
}
