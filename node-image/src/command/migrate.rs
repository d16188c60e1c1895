//! MIGRATE: moves keys to another server.

use std::time::Duration;

use super::{Args, CommandError, CommandResult};
use crate::outside::Login;
use crate::server::{ClientKey, Migrate, Server, ServerHandler};

kv_data::commands! { ServerHandler, Generic;
    "migrate" -6 [WRITE DELETES MOVABLE_KEYS NO_MULTI] => migrate,
        keys: Behind { first: 3, word: "KEYS" } [Value(RW ACCESS DELETE), Value(RW ACCESS DELETE INCOMPLETE)],
        acl: [KEYSPACE DANGEROUS], proxy: Forward, merge: Never("use DUMP and RESTORE"),
        summary: "Moves or copies keys to a different server.",
        usage: "host port <key | \"\"> destination-db timeout [COPY] [REPLACE] [AUTH password | AUTH2 username password] [KEYS key...]",
        since: "2.6.0", complexity: "O(N), where N is the total size of the values in bytes.", tips: "nondeterministic_output",
        history: ["3.0.0" "New options: COPY and REPLACE.", "3.0.6" "New option: KEYS.", "4.0.7" "New option: AUTH.",
            "6.0.0" "New option: AUTH2."];
}

/// Per-step timeout if the client does not set one.
const TIMEOUT: Duration = Duration::from_secs(1);

fn migrate(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    let (mut copy, mut replace, mut login, mut many) = (false, false, None, None);
    let mut index = 6;
    while index < args.len() && many.is_none() {
        let left = args.len() - index - 1;
        if args.is(index, "COPY") {
            copy = true;
        } else if args.is(index, "REPLACE") {
            replace = true;
        } else if args.is(index, "AUTH") && left >= 1 {
            login = Some(Login { user: None, password: args.at(index + 1).to_vec() });
            index += 1;
        } else if args.is(index, "AUTH2") && left >= 2 {
            let user = Some(args.at(index + 1).to_vec());
            login = Some(Login { user, password: args.at(index + 2).to_vec() });
            index += 2;
        } else if args.is(index, "KEYS") {
            if !args.at(3).is_empty() {
                return Err(CommandError::text(
                    "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                ));
            }
            many = Some(args.from(index + 1));
        } else {
            return Err(CommandError::Syntax);
        }
        index += 1;
    }
    let timeout = u64::try_from(args.integer(5)?).ok().filter(|millis| *millis > 0);
    let db = u64::try_from(args.integer(4)?).map_err(|_| CommandError::NotInteger)?;
    let port = args.integer(2).ok().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
    let port = port.ok_or(CommandError::text("ERR Invalid TCP port specified"))?;
    let keys = many.map_or_else(|| vec![args.at(3)], <[_]>::to_vec);
    server.migrate(
        key,
        Migrate {
            target: (args.text(1)?.to_owned(), port),
            db,
            timeout: timeout.map_or(TIMEOUT, Duration::from_millis),
            copy,
            replace,
            login,
            keys,
        },
    )
}
