//! Reads `commands.txt`, which has the most memory-hungry forms of every command.

use std::ops::Range;

/// A section of `commands.txt`.
pub struct Section {
    pub name: String,
    pub builders: Vec<String>,
    pub requests: Vec<String>,
}

pub fn sections() -> Vec<Section> {
    let text =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/slow/bounded/commands.txt"))
            .unwrap();
    let split = |line: &str| line.split(", ").map(str::to_owned).collect::<Vec<_>>();
    let parse = |section: &str| {
        let mut lines = section.lines().filter(|line| !line.is_empty() && !line.starts_with("//"));
        let (name, builders) = lines.next().unwrap().split_once(']').unwrap();
        Section {
            name: name.to_owned(),
            builders: split(builders),
            requests: lines.flat_map(split).collect(),
        }
    };
    text.split("\n[").skip(1).map(parse).collect()
}

/// Repeats the part in braces for each number, and replaces `#` with that number and `@` with `padding` bytes.
pub fn expand(template: &str, numbers: Range<usize>, padding: usize) -> String {
    let (before, rest) = template.split_once('{').unwrap_or((template, "}"));
    let (part, after) = rest.split_once('}').unwrap();
    let numbered = |text: &str, n: usize| text.replace('#', &n.to_string()) + " ";
    let parts = numbers.clone().filter(|_| !part.is_empty()).map(|n| numbered(part, n)).collect::<String>();
    (numbered(before, numbers.start) + &parts + after).replace('@', &"x".repeat(padding))
}
