//! LOLWUT: prints a picture and the version.

use crate::command::{Args, CommandResult};
use crate::server::{ClientKey, Server};

const COLUMNS: usize = 60;
const ROWS: usize = 12;

/// `LOLWUT [VERSION version] [argument ...]`: draws a random maze. Its size is the same for all versions and
/// arguments.
pub(super) fn lolwut(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    if args.len() > 2 && args.is(1, "version") {
        args.integer(2)?;
    }
    let mut text = String::new();
    for _ in 0..ROWS {
        text.extend((0..COLUMNS).map(|_| if server.random.bool() { '/' } else { '\\' }));
        text.push('\n');
    }
    text.push_str(&format!("kv-node {}, Redis ver. {}\n", kv_types::VERSION, kv_types::REDIS_VERSION));
    server.reply(key).verbatim(text);
    Ok(())
}
