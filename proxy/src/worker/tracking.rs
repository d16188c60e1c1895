//! Client-side caching. A tracking client uses dedicated links, so each node knows what that client has read.
//!
//! That state is lost when such a link closes or when masters or slots change. The client is then told to
//! flush its whole cache.

use std::rc::Rc;
use std::sync::Arc;

use kv_data::command::Args;
use kv_data::resp::Protocol;

use super::client::Client;
use super::hub::Hub;
use super::link::{Lane, LinkKey};
use super::links::Unready;
use super::serve::Serve;
use super::waiting::Wait;
use crate::freshness::Micros;
use crate::view::Node;
use crate::wire::{self, Value};

/// Maximum total size of a client's prefixes.
const MAX_PREFIX_BYTES: usize = 1 << 20;

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Tracking {
    /// The ID of the proxy client that receives the invalidations.
    pub redirect: Option<u64>,
    prefixes: Vec<Vec<u8>>,
    bcast: bool,
    optin: bool,
    optout: bool,
    noloop: bool,
    /// Whether `CLIENT CACHING` was the last command.
    is_caching: bool,
}

impl Tracking {
    /// Parses a request's options, adding its prefixes to the earlier ones.
    fn parse(args: Args<'_>, earlier: Option<&Self>) -> Result<Self, String> {
        let mut new = Self {
            prefixes: earlier.map(|earlier| earlier.prefixes.clone()).unwrap_or_default(),
            ..Self::default()
        };
        let mut words = 3..args.len();
        while let Some(at) = words.next() {
            match args.at(at).to_ascii_lowercase().as_slice() {
                b"bcast" => new.bcast = true,
                b"optin" => new.optin = true,
                b"optout" => new.optout = true,
                b"noloop" => new.noloop = true,
                b"prefix" if words.next().is_some() => new.prefixes.push(args.at(at + 1).to_vec()),
                b"redirect" if words.next().is_some() => {
                    let id = args.integer(at + 1).map_err(|error| error.to_string())?;
                    new.redirect = Some(id.cast_unsigned());
                }
                _ => return Err("ERR syntax error".into()),
            }
        }
        new.prefixes.sort();
        new.prefixes.dedup();
        let switched = match earlier {
            Some(earlier) if earlier.bcast != new.bcast => Some("BCAST mode on/off"),
            Some(earlier) if (earlier.optin && new.optout) || (earlier.optout && new.optin) => {
                Some("OPTIN/OPTOUT mode")
            }
            _ => None,
        };
        if let Some(mode) = switched {
            return Err(format!(
                "ERR You can't switch {mode} before disabling tracking for this client, and then re-enabling it with a different mode."
            ));
        }
        let fits = new.prefixes.iter().map(|prefix| prefix.len() + 16).sum::<usize>() <= MAX_PREFIX_BYTES;
        fits.then_some(new)
            .ok_or_else(|| "ERR a client's tracking prefixes are limited to 1 MB in total".into())
    }

    fn flags(&self) -> impl Iterator<Item = &'static str> + Clone {
        let flags =
            [(self.bcast, "bcast"), (self.optin, "optin"), (self.optout, "optout"), (self.noloop, "noloop")];
        flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, name)| name)
    }
}

impl Hub {
    /// The request that enables tracking on a new dedicated link, or `None` if the client is not tracking.
    pub fn tracking_setup(
        &mut self,
        client: &mut Client,
        node: &Arc<Node>,
    ) -> Result<Option<Vec<u8>>, Unready> {
        let Some(tracking) = client.extras().tracking.clone() else { return Ok(None) };
        let mut words: Vec<&[u8]> = vec![b"CLIENT", b"TRACKING", b"ON"];
        words.extend(tracking.flags().map(|flag| flag.as_bytes()));
        words.extend(tracking.prefixes.iter().flat_map(|prefix| [b"PREFIX", prefix.as_slice()]));
        let listener;
        // The client may use RESP2, in which case its request link cannot receive pushes.
        if tracking.redirect.is_some() {
            let index = self.link(client, None, node, Lane::Listener)?;
            listener = self.links.all.get(index).map_or(0, |link| link.id_at_node).to_string();
            words.extend([b"REDIRECT", listener.as_bytes()]);
        }
        Ok(Some(wire::request(&words)))
    }
}

impl Serve<'_> {
    /// `CLIENT TRACKING`.
    pub fn set_tracking(&mut self, args: Args<'_>) {
        if args.is(2, "off") {
            if self.client.extras().tracking.take().is_some() {
                self.close_links(Lane::Own);
            }
            return self.answer(|reply| reply.ok());
        }
        let new = match Tracking::parse(args, self.client.extras().tracking.as_ref()) {
            Ok(new) if args.is(2, "on") => new,
            Ok(_) => return self.refuse("ERR syntax error"),
            Err(error) => return self.refuse(error),
        };
        let Some(target) = new.redirect else { return self.track(new) };
        self.query_workers(
            move |worker| worker.find(target).is_some(),
            |serve, found| match found.contains(&true) {
                true => serve.track(new),
                false => serve.refuse("ERR The client ID you want redirect to does not exist at this proxy"),
            },
        );
    }

    fn track(&mut self, new: Tracking) {
        let earlier = self.client.extras().tracking.replace(new.clone());
        // The redirect target is local to the proxy, so changing it does not affect the nodes.
        let is_same = earlier.clone().is_some_and(|earlier| {
            Tracking { redirect: earlier.redirect.and(new.redirect).or(earlier.redirect), ..earlier } == new
        });
        if !is_same && self.close_links(Lane::Own) && earlier.as_ref().is_some_and(|earlier| !earlier.bcast) {
            self.invalidate_all();
        }
        self.wait(Wait::Tracking { earlier, since: self.hub.now });
    }

    /// Replies to `CLIENT TRACKING ON` once the nodes have accepted or rejected the command. Returns whether a reply
    /// was sent.
    pub fn start_tracking(&mut self, earlier: &mut Option<Tracking>, since: Micros) -> bool {
        let view = Rc::clone(&self.hub.view);
        let first = view
            .any_master()
            .ok_or(Unready::Soon)
            .and_then(|node| self.hub.link(self.client, None, node, Lane::Own));
        match first.and_then(|_| self.restore_tracking()).map_err(|why| self.hopeless(why, since)) {
            Ok(()) => self.answer(|reply| reply.ok()),
            Err(None) => return false,
            Err(Some(error)) => {
                self.close_links(Lane::Own);
                view.masters().for_each(|node| {
                    self.hub.links.close(&LinkKey::dedicated(self.client.me.id, node.id, Lane::Own));
                });
                self.client.extras().tracking = earlier.take();
                self.client.extras().needs_restoring = true;
                self.answer_with(&error);
            }
        }
        true
    }

    /// In broadcast mode, opens a link to every master. Succeeds once all are ready.
    pub fn restore_tracking(&mut self) -> Result<(), Unready> {
        if !self.client.has(|extras| extras.tracking.as_ref().is_some_and(|tracking| tracking.bcast)) {
            return Ok(());
        }
        let view = Rc::clone(&self.hub.view);
        let outcomes: Vec<_> =
            view.masters().map(|node| self.hub.link(self.client, None, node, Lane::Own).map(drop)).collect();
        outcomes.into_iter().collect()
    }

    /// Handles the loss of a link that carried invalidations.
    pub fn lose_tracking(&mut self, key: LinkKey) {
        let Some(is_redirected) =
            self.client.extras().tracking.as_ref().map(|tracking| tracking.redirect.is_some())
        else {
            return;
        };
        // The request link still redirects to the closed listener.
        let own = LinkKey { lane: Lane::Own, ..key };
        if let Some(link) = self.hub.links.find(&own).and_then(|index| self.hub.links.all.get_mut(index))
            && is_redirected
        {
            link.socket.finish();
        }
        self.invalidate_all();
    }

    /// Tells a tracking client to flush its whole cache.
    pub fn invalidate_all(&mut self) {
        self.on_invalidation(&Value::Nil);
    }

    pub fn on_invalidation(&mut self, keys: &Value<'_>) {
        let Some(tracking) = self.client.extras.as_ref().and_then(|extras| extras.tracking.as_ref()) else {
            return;
        };
        let keys = (*keys != Value::Nil)
            .then(|| keys.items().iter().map(|key| key.bytes().to_vec()).collect::<Vec<_>>());
        let Some(target) = tracking.redirect else { return self.send_invalidation(keys.as_deref(), false) };
        let (crew, index, me) = (self.hub.crew.clone(), self.hub.index, self.client.me);
        self.hub.crew.send(self.hub.worker_of(target), move |worker| match worker.find(target) {
            Some(target) => worker.wake(target, |serve| serve.send_invalidation(keys.as_deref(), true)),
            None => {
                crew.send(index, move |worker| worker.wake(me, |serve| serve.send_broken_redirect(target)))
            }
        });
    }

    fn send_invalidation(&mut self, keys: Option<&[Vec<u8>]>, is_redirected: bool) {
        let words: &[&[u8]] = match self.client.protocol() {
            Protocol::Resp3 => &[b"invalidate"],
            Protocol::Resp2
                if is_redirected && self.client.has(|extras| extras.listening.is_subscriber()) =>
            {
                &[b"message", b"__redis__:invalidate"]
            }
            Protocol::Resp2 => return,
        };
        self.push(&wire::reply(self.client.protocol(), |reply| {
            reply.push(words.len() + 1);
            words.iter().for_each(|word| reply.bulk(word));
            reply.or_nil(keys, |reply, keys| reply.strings(keys));
        }));
    }

    fn send_broken_redirect(&mut self, target: u64) {
        if self.client.protocol() == Protocol::Resp3 {
            self.push(&wire::reply(Protocol::Resp3, |reply| {
                reply.push(2);
                reply.bulk(b"tracking-redir-broken");
                reply.integer(target.cast_signed());
            }));
        }
    }

    /// `CLIENT CACHING`.
    pub fn set_caching(&mut self, args: Args<'_>) {
        let error = match &mut self.client.extras().tracking {
            None => {
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
            }
            Some(Tracking { optin: false, .. }) if args.is(2, "yes") => {
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode."
            }
            Some(Tracking { optout: false, .. }) if args.is(2, "no") => {
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode."
            }
            Some(tracking) if args.is(2, "yes") || args.is(2, "no") => {
                tracking.is_caching = true;
                return self.answer(|reply| reply.ok());
            }
            Some(_) => "ERR syntax error",
        };
        self.refuse(error);
    }

    /// The `CLIENT CACHING` request that must precede the current request's jobs.
    #[inline]
    pub fn caching(&self) -> Option<Vec<u8>> {
        let tracking =
            self.client.extras.as_ref()?.tracking.as_ref().filter(|tracking| tracking.is_caching)?;
        Some(wire::request(&[b"CLIENT", b"CACHING", if tracking.optin { b"YES" } else { b"NO" }]))
    }

    /// Like [`Self::caching`], but also clears the flag.
    #[inline]
    pub fn take_caching(&mut self) -> Option<Vec<u8>> {
        let request = self.caching()?;
        self.client.extras().tracking.as_mut()?.is_caching = false;
        Some(request)
    }

    /// The reply to `CLIENT GETREDIR`.
    pub fn redirection(client: &Client) -> i64 {
        let tracking = client.extras.as_ref().and_then(|extras| extras.tracking.as_ref());
        tracking.map_or(-1, |tracking| tracking.redirect.unwrap_or(0).cast_signed())
    }

    /// `CLIENT TRACKINGINFO`.
    pub fn tracking_info(&mut self) {
        let (redirect, tracking) = (Self::redirection(self.client), self.client.extras().tracking.clone());
        let mut flags = vec![if tracking.is_some() { "on" } else { "off" }];
        let mut tracking = tracking.unwrap_or_default();
        flags.extend(tracking.flags());
        flags.extend(tracking.is_caching.then_some(if tracking.optin {
            "caching-yes"
        } else {
            "caching-no"
        }));
        if tracking.bcast && tracking.prefixes.is_empty() {
            tracking.prefixes.push(Vec::new());
        }
        self.answer(|reply| {
            reply.map(3);
            reply.field("flags").string_set(&flags);
            reply.field("redirect").integer(redirect);
            reply.field("prefixes").strings(&tracking.prefixes);
        });
    }
}
