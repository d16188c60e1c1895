//! Generates the directive reference page from the table.

use std::fmt::Write as _;

use super::{Change, DIRECTIVES, Directive, Effect};

const TITLE: &str = "\
# Directives

This page lists all node configuration directives. See [Configuration](../operating/configuration.md) for how to set them.
It is generated from the source by `make directives`.
";

type Wanted = fn(Effect) -> bool;

const PARTS: [(&str, &str, Wanted); 3] = [
    ("Supported", "*Live* directives can be changed on a running node with `CONFIG SET`.", |effect| {
        effect == Effect::Full
    }),
    (
        "Accepted but ignored",
        "These directives are accepted so that existing configuration files load, but have no effect. At \
         startup, a node logs those that are set to a non-default value.",
        |effect| effect == Effect::None,
    ),
    (
        "Refused",
        "Only the default value is accepted. With any other value, the node fails to start and explains \
         what to do.",
        |effect| matches!(effect, Effect::Refused(_)),
    ),
];

/// The text of `docs/reference/directives.md`.
#[must_use]
pub fn reference() -> String {
    let mut text = TITLE.to_owned();
    for (title, what, wanted) in PARTS {
        // Writing to a String cannot fail.
        let _ = write!(
            text,
            "\n## {title}\n\n{what}\n\n| directive | default | live | description |\n|---|---|---|---|\n"
        );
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
        let page = include_str!("../../../../docs/reference/directives.md");
        assert!(
            page == super::reference(),
            "docs/reference/directives.md is not what the table says: run make directives"
        );
    }
}
