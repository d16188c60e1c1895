//! Writes the keys of a spool to the masters. See [`kv_protocol::backup::keys`] for the protocol.

use kv_archive::PartialActivity;
use kv_data::resp::encode;
use kv_protocol::backup::keys::{Answer, Counts};
use kv_wire::Command;
use tokio::task::block_in_place;

use super::masters::{Masters, unexpected};
use super::spool::{Key, Spool};
use super::{Failure, Result, percent};
use crate::time::now_ms;

/// How often the keys, or the parts of one value, are sent before the restore fails. They are sent again if the
/// masters have lost some of them.
const ATTEMPTS: usize = 10;

/// A token that matches no staged value, so that the master tells whether it needs the value.
const UNSTAGED: u64 = 1;

fn keeps_losing() -> Failure {
    Failure::Refused(format!(
        "restored data was lost {ATTEMPTS} times through eviction, FLUSHALL or failovers; free memory, and run the \
         restore again"
    ))
}

/// Returns once the masters' progress markers count all keys.
pub(super) async fn write(masters: &mut Masters<'_>, spool: &Spool) -> Result<Counts> {
    for _ in 0..ATTEMPTS {
        if send_all(masters, spool).await? {
            let counts = masters.query_all("COUNT").await?;
            if counts.total() == spool.len() {
                return Ok(counts);
            }
        }
        tracing::warn!("some restored keys were lost; sending the keys again");
    }
    Err(keeps_losing())
}

/// Returns false if a master lacks keys that were sent earlier.
async fn send_all(masters: &mut Masters<'_>, spool: &Spool) -> Result<bool> {
    let (mut keys, mut done) = (block_in_place(|| spool.keys())?, 0);
    loop {
        masters.task.show(PartialActivity::Writing(percent(done, spool.len())));
        let batch = block_in_place(|| keys.next_batch())?;
        let answer = match &batch[..] {
            [] => return Ok(true),
            [key] if key.is_large() => send_large(masters, spool, key).await?,
            keys => send_small(masters, spool, keys).await?,
        };
        match answer {
            Answer::Written => done += batch.len() as u64,
            Answer::Gap => return Ok(false),
            other => return Err(unexpected(&other)),
        }
    }
}

fn add_entry(command: &mut Command, key: &Key, token: u64, commands: &[u8]) {
    command.arg(key.db).bytes(&key.name).arg(key.ordinal).arg(token).bytes(commands);
}

async fn send_small(masters: &mut Masters<'_>, spool: &Spool, keys: &[Key]) -> Result<Answer> {
    let now = now_ms();
    let read = |key: &Key| match key.has_expired(now) {
        true => Ok(Vec::new()),
        false => spool.next_part(&mut key.chunks.clone()),
    };
    let values = block_in_place(|| keys.iter().map(read).collect::<crate::error::Result<Vec<_>>>())?;
    let mut sent = 0;
    while let Some(rest @ [_, ..]) = keys.get(sent..) {
        let add = |command: &mut Command, index: usize, key: &Key| {
            add_entry(command, key, 0, values.get(sent + index).map(Vec::as_slice).unwrap_or_default());
        };
        match masters.query("WRITE", rest, add).await? {
            (Answer::Written, count) => sent += count,
            (other, _) => return Ok(other),
        }
    }
    Ok(Answer::Written)
}

/// Stages the value if the master needs it, and then moves it to its key.
async fn send_large(masters: &mut Masters<'_>, spool: &Spool, key: &Key) -> Result<Answer> {
    let (mut token, mut set_ttl) = (UNSTAGED, Vec::new());
    match key.expire_at {
        0 => encode(&mut set_ttl, &[b"PERSIST", &key.name]),
        time => encode(&mut set_ttl, &[b"PEXPIREAT", &key.name, time.to_string().as_bytes()]),
    }
    for _ in 0..ATTEMPTS {
        // Nothing is staged for a hash whose fields have all expired.
        let commands = if token == 0 || key.has_expired(now_ms()) { &[] } else { set_ttl.as_slice() };
        let add = |command: &mut Command, _: usize, key: &Key| add_entry(command, key, token, commands);
        match masters.query("WRITE", std::slice::from_ref(key), add).await? {
            (Answer::NeedsValue, _) => token = stage(masters, spool, key).await?,
            (other, _) => return Ok(other),
        }
    }
    Err(keeps_losing())
}

/// Returns the token of the staged value, or [`UNSTAGED`] if the master has lost a part.
async fn stage(masters: &mut Masters<'_>, spool: &Spool, key: &Key) -> Result<u64> {
    let (mut chunks, mut token) = (key.chunks.clone(), 0);
    while !chunks.is_empty() {
        let part = block_in_place(|| spool.next_part(&mut chunks))?;
        let add =
            |command: &mut Command, _: usize, key: &Key| _ = command.bytes(&key.name).arg(token).bytes(&part);
        match masters.query("STAGE", std::slice::from_ref(key), add).await? {
            (Answer::Staged(next), _) => token = next,
            (Answer::NeedsValue, _) => return Ok(UNSTAGED),
            (other, _) => return Err(unexpected(&other)),
        }
    }
    Ok(token)
}
