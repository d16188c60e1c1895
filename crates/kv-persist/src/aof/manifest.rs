//! The manifest, which lists the files that make up the AOF, in order. It uses the Redis 7 format with two
//! additions: a comment holds the checksum of all following lines, and the length of each completed incr file
//! is stored under a key that Redis ignores.
//!
//! ```text
//! #kv-crc 8f2e4c6a
//! file appendonly.aof.2.base.rdb seq 2 type b
//! file appendonly.aof.4.incr.aof seq 4 type i len 5390
//! file appendonly.aof.5.incr.aof seq 5 type i
//! ```

use std::fmt::Write;

use kv_types::directive::split_args;

use crate::checksum;

/// A manifest entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedFile {
    /// File name, relative to the manifest's directory.
    pub name: String,
    /// Sequence number, which increases with each file of the same type.
    pub seq: u64,
    /// The length in bytes, if the file is complete.
    pub len: Option<u64>,
}

/// The files that make up an AOF.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The base snapshot, which is loaded first.
    pub base: Option<ListedFile>,
    /// Old files, which can be deleted.
    pub history: Vec<ListedFile>,
    /// The files that contain the changes since the snapshot, in order.
    pub incr: Vec<ListedFile>,
}

/// An invalid manifest. Errors that also exist in Valkey start with Valkey's wording, so that users can
/// search for them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {what}")]
pub struct ManifestError {
    /// One-based line number.
    pub line: usize,
    /// Description of the error.
    pub what: &'static str,
}

impl Manifest {
    /// Parses a manifest.
    ///
    /// # Errors
    /// Fails if the checksum does not match or a line is invalid.
    pub fn parse(text: &[u8]) -> Result<Self, ManifestError> {
        let body = checksum::open(text).and_then(|body| std::str::from_utf8(body).ok());
        let what = "the checksum does not match, or the manifest is not valid UTF-8";
        let body = body.ok_or(ManifestError { line: 1, what })?;
        let first = if body.len() < text.len() { 2 } else { 1 };
        let mut manifest = Self::default();
        for (index, line) in body.lines().enumerate() {
            if !line.starts_with('#') {
                manifest.add(line).map_err(|what| ManifestError { line: first + index, what })?;
            }
        }
        match manifest {
            Self { base: None, ref incr, .. } if incr.is_empty() => Err(ManifestError {
                line: body.lines().count(),
                what: "Found an empty AOF manifest: it lists no base or incr file",
            }),
            manifest => Ok(manifest),
        }
    }

    fn add(&mut self, line: &str) -> Result<(), &'static str> {
        let args = split_args(line.as_bytes()).map_err(|_| "unbalanced quotes")?;
        let words: Vec<_> = args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        let (mut name, mut seq, mut kind, mut len) = (None, None, None, None);
        for pair in words.chunks(2) {
            match pair {
                [key, value] if key == "file" => name = Some(value.clone().into_owned()),
                [key, value] if key == "seq" => seq = value.parse::<u64>().ok().filter(|&seq| seq > 0),
                [key, value] if key == "type" => kind = Some(value.clone()),
                [key, value] if key == "len" => len = Some(value.parse().map_err(|_| "len is not a number")?),
                [_, _] => {} // ignore keys added by newer servers
                _ => return Err("Invalid AOF manifest file format: a key has no value"),
            }
        }
        let (Some(name), Some(seq), Some(kind)) = (name, seq, kind) else {
            return Err("Invalid AOF manifest file format: file, seq (a number above 0) or type is missing");
        };
        if name.is_empty() {
            return Err("the file name is empty");
        }
        if name.contains('/') || name == "." || name == ".." {
            return Err("the file name must not be a path");
        }
        let file = ListedFile { name, seq, len };
        match &*kind {
            "b" if self.base.is_some() => return Err("Found duplicate base file information"),
            "b" => self.base = Some(file),
            "h" => self.history.push(file),
            "i" if self.incr.last().is_some_and(|last| last.seq >= seq) => {
                return Err("Found a non-monotonic sequence number among the incr files");
            }
            "i" => self.incr.push(file),
            _ => return Err("Unknown AOF file type: expected b, h or i"),
        }
        Ok(())
    }

    /// Serializes the manifest.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        let base = self.base.iter().map(|file| (file, 'b'));
        let history = self.history.iter().map(|file| (file, 'h'));
        let incr = self.incr.iter().map(|file| (file, 'i'));
        for (file, kind) in base.chain(history).chain(incr) {
            // Writing to a String cannot fail.
            let len = file.len.map(|len| format!(" len {len}")).unwrap_or_default();
            let _ = writeln!(text, "file {} seq {} type {kind}{len}", quoted(&file.name), file.seq);
        }
        checksum::seal(&text)
    }

    /// Sequence number for the next base file.
    #[must_use]
    pub fn next_base_seq(&self) -> u64 {
        self.base.iter().chain(&self.history).map(|file| file.seq).max().unwrap_or(0) + 1
    }

    /// Sequence number for the next incr file.
    #[must_use]
    pub fn next_incr_seq(&self) -> u64 {
        self.incr.iter().chain(&self.history).map(|file| file.seq).max().unwrap_or(0) + 1
    }

    /// Whether the named file is needed to load the data.
    #[must_use]
    pub fn needs(&self, name: &str) -> bool {
        self.base.iter().chain(&self.incr).any(|file| file.name == name)
    }
}

fn quoted(name: &str) -> String {
    if !name.contains(|c: char| c.is_whitespace() || c.is_control() || matches!(c, '"' | '\'' | '\\')) {
        return name.to_owned();
    }
    let mut quoted = String::from('"');
    for c in name.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            // Escape control characters: a line break, for example, would terminate the entry.
            _ if c.is_ascii_control() => quoted.push_str(&format!("\\x{:02x}", u32::from(c))),
            _ => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_is_that_of_redis() {
        let text = "file appendonly.aof.2.base.rdb seq 2 type b\n\
                    file appendonly.aof.3.incr.aof seq 3 type h\n\
                    file appendonly.aof.4.incr.aof seq 4 type i\n\
                    file appendonly.aof.5.incr.aof seq 5 type i\n";
        let manifest = Manifest::parse(text.as_bytes()).unwrap();
        assert_eq!(manifest.text(), format!("#kv-crc f1613645\n{text}"));
        assert_eq!((manifest.next_base_seq(), manifest.next_incr_seq()), (4, 6));
        let odd = "file \"my \\\"log.1.incr.aof\" seq 1 type i len 7\n";
        let manifest = Manifest::parse(odd.as_bytes()).unwrap();
        assert_eq!(manifest.incr[0].len, Some(7));
        assert!(manifest.text().ends_with(odd));
        assert_eq!(Manifest::parse(manifest.text().as_bytes()).unwrap(), manifest);
        for odd in ["\"my \\\"log\"", "\"two\\x0alines\\x0d\"", "\"\\x00\"", "\"a\u{85}b\"", "log#1"] {
            let odd = format!("file {odd} seq 1 type i\n");
            let read = Manifest::parse(odd.as_bytes()).unwrap();
            assert!(read.text().ends_with(&odd));
        }
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        for (text, error) in [
            ("", "line 0: Found an empty AOF manifest: it lists no base or incr file"),
            (
                "file a seq 1\n",
                "line 1: Invalid AOF manifest file format: file, seq (a number above 0) or type is missing",
            ),
            (
                "file a seq 0 type b\n",
                "line 1: Invalid AOF manifest file format: file, seq (a number above 0) or type is missing",
            ),
            ("file a seq 1 type b\nfile b seq 2 type b\n", "line 2: Found duplicate base file information"),
            (
                "file a seq 2 type i\nfile b seq 2 type i\n",
                "line 2: Found a non-monotonic sequence number among the incr files",
            ),
            ("file ../a seq 2 type i\n", "line 1: the file name must not be a path"),
            ("file . seq 2 type i\n", "line 1: the file name must not be a path"),
            ("file \"\" seq 2 type i\n", "line 1: the file name is empty"),
            ("file a seq 2 type x\n", "line 1: Unknown AOF file type: expected b, h or i"),
            ("file a seq\n", "line 1: Invalid AOF manifest file format: a key has no value"),
            ("file a seq 1 type i len x\n", "line 1: len is not a number"),
            (
                "#kv-crc 00000000\nfile a seq 1 type i\n",
                "line 1: the checksum does not match, or the manifest is not valid UTF-8",
            ),
            (
                "#kv-crc 0000\nfile a seq 1 type i\n",
                "line 1: the checksum does not match, or the manifest is not valid UTF-8",
            ),
        ] {
            assert_eq!(Manifest::parse(text.as_bytes()).unwrap_err().to_string(), error);
        }
    }
}
