//! The page of all directives, made from the table.

use std::fmt::Write as _;

use super::{Change, DIRECTIVES, Directive, Effect};

const TITLE: &str = "\
# Directives

All directives of a node; [configuration.md](configuration.md) says where they are written. This page is made from the
program's own table: `make directives`.
";

type Wanted = fn(Effect) -> bool;

const PARTS: [(&str, &str, Wanted); 3] = [
    ("With an effect", "*Live*: `CONFIG SET` changes it on a running node.", |effect| effect == Effect::Full),
    (
        "Accepted only",
        "Files that have them load, and a node that is given another value than the default names them in its log when it starts.",
        |effect| effect == Effect::None,
    ),
    (
        "Refused",
        "Only the default is accepted: with any other value a node does not start, and says what to do.",
        |effect| matches!(effect, Effect::Refused(_)),
    ),
];

/// The text of `docs/directives.md`.
#[must_use]
pub fn reference() -> String {
    let mut text = TITLE.to_owned();
    for (title, what, wanted) in PARTS {
        // Writing to a String cannot fail.
        let _ =
            write!(text, "\n## {title}\n\n{what}\n\n| directive | default | live | |\n|---|---|---|---|\n");
        for directive in DIRECTIVES.iter().filter(|directive| wanted(directive.effect)) {
            text.push_str(&row(directive));
        }
    }
    text
}

fn row(directive: &Directive) -> String {
    let names: Vec<_> =
        std::iter::once(&directive.name).chain(directive.aliases).map(|name| format!("`{name}`")).collect();
    let default = match directive.default {
        "" => String::new(),
        text => format!("`{text}`"),
    };
    let live = if directive.change == Change::Live { "yes" } else { "" };
    let instead = match directive.effect {
        Effect::Refused(instead) => format!(" Instead: {instead}."),
        Effect::Full | Effect::None => String::new(),
    };
    format!("| {} | {default} | {live} | {}{instead} |\n", names.join(", "), directive.help)
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_page_of_directives_is_up_to_date() {
        let page = include_str!("../../../docs/directives.md");
        assert!(
            page == super::reference(),
            "docs/directives.md is not what the table says: run make directives"
        );
    }
}
