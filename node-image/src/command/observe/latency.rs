//! LATENCY: latency spikes and per-command latency histograms.

use std::fmt::Write as _;

use crate::command::{Args, CommandError, CommandResult, help};
use crate::resp::Reply;

use crate::server::{ClientKey, Samples, Server, Tally};

pub(super) fn latency(server: &mut Server, key: ClientKey, args: Args<'_>) -> CommandResult {
    match args.at(1).to_ascii_lowercase().as_slice() {
        b"latest" => {
            let latest = |history: &Samples| {
                let (seconds, millis) = history.kept.back().copied().unwrap_or_default();
                [seconds, millis, history.longest, history.sum, history.count]
            };
            let events: Vec<_> = server
                .counters
                .latency()
                .0
                .iter()
                .map(|(event, history)| (*event, latest(history)))
                .collect();
            let mut reply = server.reply(key);
            reply.array(events.len());
            for (event, numbers) in events {
                reply.array(1 + numbers.len());
                reply.bulk(event.as_bytes());
                numbers.into_iter().for_each(|number| reply.unsigned(number));
            }
        }
        b"history" => {
            let samples = samples(server, args).map(|(_, history)| history.kept.clone()).unwrap_or_default();
            let mut reply = server.reply(key);
            reply.array(samples.len());
            for (seconds, millis) in samples {
                reply.array(2);
                [seconds, millis].into_iter().for_each(|number| reply.unsigned(number));
            }
        }
        b"histogram" => histogram(&mut server.clients.reply(&server.tunables, key), &server.tally, args),
        b"graph" => {
            let found = samples(server, args).filter(|(_, history)| !history.kept.is_empty());
            let (event, history) = found.ok_or_else(|| {
                let event = String::from_utf8_lossy(args.at(2));
                CommandError::text(format!("ERR No samples available for event '{event}'"))
            })?;
            let text = graph(event, history, server.clock.unix_ms / 1000);
            server.reply(key).verbatim(text);
        }
        b"doctor" => {
            let text = doctor(server);
            server.reply(key).verbatim(text);
        }
        b"reset" => {
            let gone = server.counters.reset_latency(args.from(2));
            server.reply(key).count(gone);
        }
        b"help" => help::reply(&mut server.reply(key), args.len(), help::LATENCY)?,
        _ => return Err(help::unknown(args)),
    }
    Ok(())
}

fn samples<'s>(server: &'s Server, args: Args<'_>) -> Option<(&'static str, &'s Samples)> {
    let found = server.counters.latency().0.iter().find(|(event, _)| args.is(2, event));
    found.map(|(event, history)| (*event, history))
}

/// `LATENCY HISTOGRAM [command ...]`. The name of a command includes all its subcommands.
fn histogram(reply: &mut Reply<'_>, tally: &Tally, args: Args<'_>) {
    let wanted = |name: &str| {
        let command = name.split('|').next().unwrap_or_default();
        args.len() == 2 || (2..args.len()).any(|index| args.is(index, name) || args.is(index, command))
    };
    let commands = tally.commands().filter(|(name, _)| wanted(name));
    let commands = commands.map(|(name, calls)| (name, calls.ran, calls.histogram()));
    let commands: Vec<_> = commands.filter(|(_, _, steps)| !steps.is_empty()).collect();
    reply.map(commands.len());
    for (name, ran, steps) in commands {
        reply.field(name).map(2);
        reply.field("calls").unsigned(ran);
        reply.field("histogram_usec").map(steps.len());
        for (micros, calls) in steps {
            reply.unsigned(micros);
            reply.unsigned(calls);
        }
    }
}

/// Draws one line per sample, newest first.
fn graph(event: &str, history: &Samples, now: u64) -> String {
    const LINES: usize = 40;
    const WIDTH: u64 = 60;
    let latest = history.kept.iter().rev().take(LINES);
    let highest = latest.clone().map(|(_, millis)| *millis).max().unwrap_or(0).max(1);
    let lowest = latest.clone().map(|(_, millis)| *millis).min().unwrap_or(0);
    let mut text =
        format!("{event} - high {highest} ms, low {lowest} ms (all time high {} ms)\n", history.longest);
    for (seconds, millis) in latest {
        let bar = "#".repeat(usize::try_from(millis * WIDTH / highest).unwrap_or(0).max(1));
        let _ = writeln!(text, "{:>8} s ago {millis:>8} ms {bar}", now.saturating_sub(*seconds));
    }
    text
}

/// Summarizes latency spikes and suggests where to look for the cause.
fn doctor(server: &Server) -> String {
    let threshold = server.config.settings.number("latency-monitor-threshold");
    if threshold == 0 {
        return "Latency monitoring is off. Run CONFIG SET latency-monitor-threshold 100 to record events \
             that take 100 ms or longer.\n"
            .to_owned();
    }
    let mut text = String::new();
    for (event, history) in &server.counters.latency().0 {
        let count = history.kept.len() as u64;
        let sum: u64 = history.kept.iter().map(|(_, millis)| millis).sum();
        let _ = writeln!(
            text,
            "{event}: {count} recent spikes, {} ms on average, {} ms at most.",
            sum / count.max(1),
            history.longest
        );
    }
    if text.is_empty() {
        return format!("No events reached the {threshold} ms threshold.\n");
    }
    text.push_str(
        "SLOWLOG GET shows which commands were slow. If there are none, the host was busy with other \
         work: check its CPU usage and swap activity.\n",
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_graph_shows_the_latest_first() {
        let history = Samples { kept: [(100, 20), (105, 40)].into(), longest: 90, ..Samples::default() };
        let text = graph("command", &history, 110);
        let lines: Vec<_> = text.lines().collect();
        assert_eq!(lines[0], "command - high 40 ms, low 20 ms (all time high 90 ms)");
        assert!(lines[1].trim_start().starts_with("5 s ago") && lines[1].ends_with(&"#".repeat(60)));
        assert!(lines[2].ends_with(&format!("20 ms {}", "#".repeat(30))), "{text}");
    }
}
