//! Shell quoting for the commands suggested in messages.

use std::path::Path;

/// Quotes a word for the shell if necessary.
#[must_use]
pub fn quoted(word: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "/._-+:@%".contains(c);
    let is_plain = !word.is_empty() && word.chars().all(plain);
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Quotes a path for the shell if necessary.
#[must_use]
pub fn quoted_path(path: &Path) -> String {
    quoted(&path.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[test]
    fn words_are_quoted_where_a_shell_needs_it() {
        for (word, shown) in
            [("/a/b-1", "/a/b-1"), ("a b", "'a b'"), ("a'b", r"'a'\''b'"), ("$x", "'$x'"), ("", "''")]
        {
            assert_eq!(quoted(word), shown);
        }
    }
}
