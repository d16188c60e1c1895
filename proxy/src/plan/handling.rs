//! Looks up how the proxy handles a command. This comes from the node's command table, and also applies to
//! Redis and Valkey backends.

use kv_data::command::ROWS;

use super::server_commands::HANDLING;
use super::{Handling, Local};

/// The handling of a command, or of a subcommand such as `config|get`. An unknown subcommand inherits its
/// parent's handling, and an unknown command is forwarded.
pub fn handling(name: &str) -> Handling {
    let of = |name: &str| {
        let on_data = ROWS.iter().copied().flatten().flat_map(|row| {
            let subcommands = row.subcommands.iter().map(|it| (it.spec.full_name, it.details.proxy));
            subcommands.chain([(row.spec.full_name, row.details.proxy)])
        });
        let own = [("proxy", Handling::Local(Local::Proxy))];
        on_data.chain(HANDLING.iter().copied()).chain(own).find(|(known, _)| *known == name)
    };
    let found = of(name).or_else(|| of(name.split_once('|')?.0));
    found.map_or(Handling::Forward, |(_, handling)| handling)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Split;

    #[test]
    fn commands_without_a_row_are_handled_as_their_container_or_forwarded() {
        assert_eq!(handling("mget"), Handling::Split(Split::Values));
        assert_eq!(handling("config|set"), Handling::Nodes);
        assert_eq!(handling("client|help"), Handling::Forward);
        assert_eq!(handling("client|nonesuch"), Handling::Local(Local::Client));
        assert_eq!(handling("ft.search"), Handling::Forward);
    }
}
