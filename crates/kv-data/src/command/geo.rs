//! Geospatial commands, which operate on sorted sets whose scores are geohashes. A `Place` is a
//! longitude/latitude pair.

use arrayvec::ArrayString;

use super::decimal::trimmed;
use super::geohash::{Place, Shape, scores_within};
use super::polygon::Polygon;
use super::zranges::{Members, copy_members, store_members};
use super::zsets::zadd;
use super::{Args, CommandError, CommandResult, Ctx, DataHandler};
use crate::resp::{Meter, Protocol, Reply, format_float};
use crate::value::{Text, ZSet};

crate::commands! { DataHandler, Geo;
    "geoadd" -5 [WRITE DENYOOM LAST_MEMBER RANKED] => geoadd, keys: FIRST [Value(RW UPDATE)], acl: [GEO],
        proxy: Forward, merge: Elements(|args| Named::scored(args, 2)),
        summary: "Adds members with their coordinates to a geospatial index.",
        usage: "key [NX | XX] [CH] <longitude latitude member>...", since: "3.2.0",
        complexity: "O(M log N), where M is the number of members added and N is the size of the sorted set.",
        history: ["6.2.0" "New options: NX, XX and CH."];
    "geodist" -4 [READONLY TWO_MEMBERS] => geodist, keys: FIRST [Value(RO ACCESS)], acl: [GEO], proxy: Forward,
        summary: "Calculates the distance from one geospatial member to another.",
        usage: "key member1 member2 [M | KM | FT | MI]", since: "3.2.0", complexity: "O(1)";
    "geohash" -2 [READONLY] => geohash, keys: FIRST [Value(RO ACCESS)], acl: [GEO], proxy: Forward,
        summary: "Returns the geohash of each specified member.", usage: "key [member...]",
        since: "3.2.0", complexity: "O(N), where N is the number of arguments.";
    "geopos" -2 [READONLY MEMBER] => geopos, keys: FIRST [Value(RO ACCESS)], acl: [GEO], proxy: Forward,
        summary: "Returns the coordinates of each specified geospatial member.", usage: "key [member...]",
        since: "3.2.0", complexity: "O(N), where N is the number of arguments.";
    "georadius" -6 [WRITE DENYOOM LOOKUP MOVABLE_KEYS] =>
        |ctx, args| search(ctx, args, Form::Radius { may_store: true }),
        keys: FirstAndStore { options_at: 6 } [Value(RO ACCESS), Overwrite(OW UPDATE VARIABLE_FLAGS)], acl: [GEO],
        proxy: Forward, merge: Whole,
        summary: "Returns or stores the geospatial members within a radius of a point.",
        usage: "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
        since: "3.2.0",
        complexity: "O(log N + C + M log M), where N is the size of the index, C is the number of members in the \
            geohash cells searched, and M is the number of matches.",
        history: ["6.2.0" "COUNT can be followed by ANY.", "7.0.0" "Accepts uppercase units."];
    "georadius_ro" -6 [READONLY] => |ctx, args| search(ctx, args, Form::Radius { may_store: false }),
        keys: FIRST [Value(RO ACCESS)], acl: [GEO], proxy: Forward,
        summary: "Like GEORADIUS, but read-only.",
        usage: "key longitude latitude radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]",
        since: "3.2.10",
        complexity: "O(log N + C + M log M), where N is the size of the index, C is the number of members in the \
            geohash cells searched, and M is the number of matches.",
        history: ["6.2.0" "COUNT can be followed by ANY.", "7.0.0" "Accepts uppercase units."];
    "georadiusbymember" -5 [WRITE DENYOOM LOOKUP MOVABLE_KEYS] =>
        |ctx, args| search(ctx, args, Form::ByMember { may_store: true }),
        keys: FirstAndStore { options_at: 5 } [Value(RO ACCESS), Overwrite(OW UPDATE VARIABLE_FLAGS)], acl: [GEO],
        proxy: Forward, merge: Whole,
        summary: "Like GEORADIUS, but centered on a member of the index.",
        usage: "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC] [STORE key | STOREDIST key]",
        since: "3.2.0",
        complexity: "O(log N + C + M log M), where N is the size of the index, C is the number of members in the \
            geohash cells searched, and M is the number of matches.",
        history: ["6.2.0" "COUNT can be followed by ANY.", "7.0.0" "Accepts uppercase units."];
    "georadiusbymember_ro" -5 [READONLY] => |ctx, args| search(ctx, args, Form::ByMember { may_store: false }),
        keys: FIRST [Value(RO ACCESS)], acl: [GEO], proxy: Forward,
        summary: "Like GEORADIUSBYMEMBER, but read-only.",
        usage: "key member radius <M | KM | FT | MI> [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC | DESC]",
        since: "3.2.10",
        complexity: "O(log N + C + M log M), where N is the size of the index, C is the number of members in the \
            geohash cells searched, and M is the number of matches.",
        history: ["6.2.0" "COUNT can be followed by ANY.", "7.0.0" "Accepts uppercase units."];
    "geosearch" -7 [READONLY] => |ctx, args| search(ctx, args, Form::Search),
        keys: FIRST [Value(RO ACCESS)], acl: [GEO], proxy: Forward,
        summary: "Returns the members of a geospatial index within the specified shape.",
        usage: "key [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON count <longitude latitude>...> [ASC | DESC] [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]",
        since: "6.2.0",
        complexity: "O(log N + C + M log M), where N is the size of the index, C is the number of members in the \
            geohash cells searched, and M is the number of matches.",
        history: ["7.0.0" "Accepts uppercase units.", "9.0.0" "New option: BYPOLYGON."];
    "geosearchstore" -8 [WRITE DENYOOM LOOKUP] => |ctx, args| search(ctx, args, Form::SearchStore),
        keys: TWO [Overwrite(OW UPDATE), Value(RO ACCESS)], acl: [GEO], proxy: Forward, merge: Whole,
        summary: "Like GEOSEARCH, but stores the result in a key.",
        usage: "destination source [FROMMEMBER member | FROMLONLAT longitude latitude] <BYRADIUS radius <M | KM | FT | MI> | BYBOX width height <M | KM | FT | MI> | BYPOLYGON count <longitude latitude>...> [ASC | DESC] [COUNT count [ANY]] [STOREDIST]",
        since: "6.2.0",
        complexity: "O(log N + C + M log M), where N is the size of the index, C is the number of members in the \
            geohash cells searched, and M is the number of matches.",
        history: ["7.0.0" "Accepts uppercase units.", "9.0.0" "New option: BYPOLYGON."];
}

/// Maximum number of members per replicated command.
const AT_ONCE: usize = 100_000;

/// Parses the longitude and latitude at `index`.
fn place(args: Args<'_>, index: usize) -> Result<Place, CommandError> {
    let place = Place { longitude: args.float(index)?, latitude: args.float(index + 1)? };
    if !place.is_valid() {
        let Place { longitude, latitude } = place;
        let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
        return Err(CommandError::text(text));
    }
    Ok(place)
}

/// Parses the distance unit at `index` and returns its length in metres.
fn unit(args: Args<'_>, index: usize) -> Result<f64, CommandError> {
    let units = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    args.choice(index, units)
        .ok_or(CommandError::text("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

fn place_of(set: &ZSet, member: &[u8]) -> Option<Place> {
    set.score(member).map(Place::of_score)
}

/// Replies with a distance rounded to four decimal places.
fn reply_distance(reply: &mut Reply<'_>, distance: f64) {
    let parts = (distance * 1e4).round_ties_even() as u64;
    let mut text = ArrayString::<32>::new();
    text.push_str(itoa::Buffer::new().format(parts / 10_000));
    text.push('.');
    text.push_str(itoa::Buffer::new().format(10_000 + parts % 10_000).get(1..).unwrap_or_default());
    reply.bulk(text.as_bytes());
}

/// Replies with a coordinate pair at full precision.
fn reply_place(reply: &mut Reply<'_>, place: Place) {
    reply.array(2);
    for degrees in [place.longitude, place.latitude] {
        let text = trimmed(format!("{degrees:.17}"));
        match reply.protocol() {
            Protocol::Resp2 => reply.bulk(text.as_bytes()),
            Protocol::Resp3 => reply.digits(&text),
        }
    }
}

/// Implements GEOADD on top of ZADD, accepting only the options that Redis allows for GEOADD.
fn geoadd(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let is_option = |index: &usize| ["NX", "XX", "CH"].iter().any(|word| args.is(*index, word));
    let options = (2..args.len()).take_while(is_option).count();
    let has = |word: &str| (2..2 + options).any(|index| args.is(index, word));
    let elements = args.from(2 + options);
    if !elements.len().is_multiple_of(3) || (has("NX") && has("XX")) {
        return Err(CommandError::Syntax);
    }
    let starts = (2 + options..args.len()).step_by(3);
    let scored = starts.map(|index| Ok((place(args, index)?.score().to_string(), args.at(index + 2))));
    let scored: Vec<(String, &[u8])> = scored.collect::<Result<_, CommandError>>()?;
    let mut request: Vec<&[u8]> = args.all().iter().take(2 + options).copied().collect();
    request.extend(scored.iter().flat_map(|(score, member)| [score.as_bytes(), member]));
    zadd(ctx, Args::new(&request))
}

fn geodist(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let unit = match args.len() {
        4 => 1.0,
        5 => unit(args, 4)?,
        _ => return Err(CommandError::Syntax),
    };
    let at = ctx.at();
    let set = ctx.keyspace.read_value::<ZSet>(at, args.at(1))?;
    let places = set.and_then(|set| Some((place_of(set, args.at(2))?, place_of(set, args.at(3))?)));
    ctx.reply.or_nil(places, |reply, (from, to)| reply_distance(reply, from.distance(to) / unit));
    Ok(())
}

fn geohash(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let set = ctx.keyspace.read_value::<ZSet>(at, args.at(1))?;
    ctx.reply.array(args.len() - 2);
    for member in args.from(2) {
        let text = set.and_then(|set| place_of(set, member)).map(Place::text);
        ctx.reply.bulk_or_nil(text.as_ref().map(String::as_bytes));
    }
    Ok(())
}

fn geopos(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let at = ctx.at();
    let set = ctx.keyspace.read_value::<ZSet>(at, args.at(1))?;
    ctx.reply.array(args.len() - 2);
    for member in args.from(2) {
        match set.and_then(|set| place_of(set, member)) {
            Some(place) => reply_place(&mut ctx.reply, place),
            None => ctx.reply.nil_array(),
        }
    }
    Ok(())
}

/// Which search command is being executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    /// GEORADIUS
    Radius { may_store: bool },
    /// GEORADIUSBYMEMBER
    ByMember { may_store: bool },
    /// GEOSEARCH
    Search,
    /// GEOSEARCHSTORE
    SearchStore,
}

/// The centre of a search.
#[derive(Clone, Copy, Debug)]
enum Centre {
    Given(Place),
    /// A member's position, or `None` if the key does not exist.
    Member(Option<Place>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Nearest,
    Farthest,
}

/// A search, and what to do with its result.
#[derive(Debug, Default)]
struct Query<'a> {
    centre: Option<Centre>,
    shape: Option<Shape>,
    /// The search polygon, used instead of `centre` and `shape`.
    polygon: Option<Polygon>,
    /// The unit of distances, in metres.
    unit: f64,
    order: Option<Order>,
    count: Option<usize>,
    any: bool,
    with_distance: bool,
    with_hash: bool,
    with_place: bool,
    store: Option<&'a [u8]>,
    store_distances: bool,
}

impl<'a> Query<'a> {
    /// Parses the request. `set` is the sorted set to search.
    fn parse(args: Args<'a>, form: Form, set: Option<&ZSet>) -> Result<Self, CommandError> {
        let mut query =
            Self { unit: 1.0, store: (form == Form::SearchStore).then(|| args.at(1)), ..Self::default() };
        let mut index = match form {
            Form::Radius { .. } => {
                query.centre = Some(Centre::Given(place(args, 2)?));
                query.read_circle(args, 4)?;
                6
            }
            Form::ByMember { .. } => {
                query.read_member(set, args.at(2))?;
                if set.is_some() {
                    query.read_circle(args, 3)?;
                }
                5
            }
            Form::Search => 2,
            Form::SearchStore => 3,
        };
        while index < args.len() {
            index += query.read_option(args, index, form, set)?;
        }
        query.check(args, form)?;
        Ok(query)
    }

    fn read_member(&mut self, set: Option<&ZSet>, member: &[u8]) -> CommandResult {
        let unknown =
            || CommandError::text(format!("ERR member {} does not exist", String::from_utf8_lossy(member)));
        let place = set.map(|set| place_of(set, member).ok_or_else(unknown)).transpose()?;
        self.centre = Some(Centre::Member(place));
        Ok(())
    }

    fn read_circle(&mut self, args: Args<'_>, index: usize) -> CommandResult {
        let radius = args.float(index).map_err(|_| CommandError::text("ERR need numeric radius"))?;
        if radius < 0.0 {
            return Err(CommandError::text("ERR radius cannot be negative"));
        }
        self.unit = unit(args, index + 1)?;
        self.shape = Some(Shape::Circle { radius: radius * self.unit });
        Ok(())
    }

    fn read_box(&mut self, args: Args<'_>, index: usize) -> CommandResult {
        let width = args.float(index).map_err(|_| CommandError::text("ERR need numeric width"))?;
        let height = args.float(index + 1).map_err(|_| CommandError::text("ERR need numeric height"))?;
        if width < 0.0 || height < 0.0 {
            return Err(CommandError::text("ERR height or width cannot be negative"));
        }
        self.unit = unit(args, index + 2)?;
        self.shape = Some(Shape::Box { width: width * self.unit, height: height * self.unit });
        Ok(())
    }

    /// Parses the option at `index`. Returns the number of arguments consumed.
    fn read_option(
        &mut self,
        args: Args<'a>,
        index: usize,
        form: Form,
        set: Option<&ZSet>,
    ) -> Result<usize, CommandError> {
        let left = args.len() - index - 1;
        let may_store = matches!(form, Form::Radius { may_store: true } | Form::ByMember { may_store: true });
        if args.is(index, "WITHDIST") {
            self.with_distance = true;
        } else if args.is(index, "WITHHASH") {
            self.with_hash = true;
        } else if args.is(index, "WITHCOORD") {
            self.with_place = true;
        } else if args.is(index, "ANY") {
            self.any = true;
        } else if args.is(index, "ASC") {
            self.order = Some(Order::Nearest);
        } else if args.is(index, "DESC") {
            self.order = Some(Order::Farthest);
        } else if args.is(index, "STOREDIST") && form == Form::SearchStore {
            self.store_distances = true;
        } else if args.is(index, "COUNT") && left > 0 {
            let count = usize::try_from(args.integer(index + 1)?).ok().filter(|count| *count > 0);
            self.count = Some(count.ok_or(CommandError::text("ERR COUNT must be > 0"))?);
            return Ok(2);
        } else if may_store && left > 0 && (args.is(index, "STORE") || args.is(index, "STOREDIST")) {
            self.store = Some(args.at(index + 1));
            self.store_distances = args.is(index, "STOREDIST");
            return Ok(2);
        } else if matches!(form, Form::Search | Form::SearchStore) {
            return self.read_area(args, index, left, set);
        } else {
            return Err(CommandError::Syntax);
        }
        Ok(1)
    }

    /// Parses a GEOSEARCH area option. Returns the number of arguments consumed.
    fn read_area(
        &mut self,
        args: Args<'a>,
        index: usize,
        left: usize,
        set: Option<&ZSet>,
    ) -> Result<usize, CommandError> {
        let (centre, shape) = (self.centre, self.shape);
        if args.is(index, "BYPOLYGON") && left > 1 && centre.is_none() && shape.is_none() {
            let count = args.integer(index + 1).ok().and_then(|count| i32::try_from(count).ok());
            let count = count.ok_or(CommandError::text("ERR invalid number of vertices"))?;
            let count = usize::try_from(count).ok().filter(|count| (3..=(left - 1) / 2).contains(count));
            let count =
                count.ok_or(CommandError::text("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"))?;
            let corners = (0..count).map(|corner| place(args, index + 2 + 2 * corner));
            self.polygon = Some(Polygon(corners.collect::<Result<_, _>>()?));
            Ok(2 + 2 * count)
        } else if self.polygon.is_some() {
            Err(CommandError::Syntax)
        } else if args.is(index, "FROMMEMBER") && left > 0 && !matches!(centre, Some(Centre::Given(_))) {
            self.read_member(set, args.at(index + 1))?;
            Ok(2)
        } else if args.is(index, "FROMLONLAT") && left > 1 && !matches!(centre, Some(Centre::Member(_))) {
            self.centre = Some(Centre::Given(place(args, index + 1)?));
            Ok(3)
        } else if args.is(index, "BYRADIUS") && left > 1 && !matches!(shape, Some(Shape::Box { .. })) {
            self.read_circle(args, index + 1)?;
            Ok(3)
        } else if args.is(index, "BYBOX") && left > 2 && !matches!(shape, Some(Shape::Circle { .. })) {
            self.read_box(args, index + 1)?;
            Ok(4)
        } else {
            Err(CommandError::Syntax)
        }
    }

    /// Rejects mutually exclusive options, and searches that lack a centre or a shape.
    fn check(&self, args: Args<'_>, form: Form) -> CommandResult {
        let searches = matches!(form, Form::Search | Form::SearchStore);
        let name = String::from_utf8_lossy(args.at(0));
        let text = if self.store.is_some() && (self.with_distance || self.with_hash || self.with_place) {
            let what = if searches { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            format!("ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
        } else if searches && self.centre.is_none() && self.polygon.is_none() {
            format!("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for {name}")
        } else if searches && self.shape.is_none() && self.polygon.is_none() {
            format!("ERR exactly one of BYRADIUS, BYBOX and BYPOLYGON can be specified for {name}")
        } else if self.any && self.count.is_none() {
            "ERR the ANY argument requires COUNT argument".into()
        } else {
            return Ok(());
        };
        Err(CommandError::text(text))
    }

    /// Returns the members found, in the requested order.
    fn run<'s>(&self, set: &'s ZSet, meter: &mut Meter) -> Vec<Found<'s>> {
        match (&self.polygon, self.centre, self.shape) {
            (Some(polygon), ..) => {
                let centre = polygon.centre();
                let reach = |place| polygon.contains(place).then(|| centre.distance(place));
                self.find(set, scores_within(polygon.bounds(), centre), reach, meter)
            }
            (None, Some(Centre::Given(centre) | Centre::Member(Some(centre))), Some(shape)) => {
                self.find(set, shape.scores(centre), shape.reach(centre), meter)
            }
            _ => Vec::new(),
        }
    }

    /// Searches the given score ranges. `reach` returns a point's distance if the point is inside the search
    /// area.
    fn find<'s>(
        &self,
        set: &'s ZSet,
        scores: Vec<(f64, f64)>,
        reach: impl Fn(Place) -> Option<f64>,
        meter: &mut Meter,
    ) -> Vec<Found<'s>> {
        let enough = self.count.filter(|_| self.any).unwrap_or(usize::MAX);
        let test = |score| {
            let place = Place::of_score(score);
            Some((score, place, reach(place)?))
        };
        let mut found = Vec::with_capacity(12);
        for (from, to) in scores {
            if found.len() < enough {
                set.search(from..to, test, |(score, place, distance), member| {
                    found.push(Found { member, score, place, distance });
                    found.len() < enough && meter.add(size_of::<Found<'_>>()).is_ok()
                });
            }
        }
        // COUNT without ANY or an explicit order selects the nearest members.
        let order = self.order.or(self.count.filter(|_| !self.any).map(|_| Order::Nearest));
        match order {
            Some(Order::Nearest) => found.sort_by(|a, b| a.distance.total_cmp(&b.distance)),
            Some(Order::Farthest) => found.sort_by(|a, b| b.distance.total_cmp(&a.distance)),
            None => {}
        }
        found.truncate(self.count.unwrap_or(usize::MAX));
        found
    }

    fn reply(&self, reply: &mut Reply<'_>, found: &[Found<'_>]) {
        let extras =
            [self.with_distance, self.with_hash, self.with_place].iter().filter(|with| **with).count();
        reply.array(found.len());
        for Found { member, score, place, distance } in found {
            if extras > 0 {
                reply.array(1 + extras);
            }
            reply.bulk(member);
            if self.with_distance {
                reply_distance(reply, distance / self.unit);
            }
            if self.with_hash {
                reply.integer(*score as i64);
            }
            if self.with_place {
                reply_place(reply, *place);
            }
        }
    }
}

/// A member that was found.
#[derive(Debug)]
struct Found<'a> {
    member: Text<'a>,
    score: f64,
    place: Place,
    /// The distance from the centre, in metres.
    distance: f64,
}

fn search(ctx: &mut Ctx<'_>, args: Args<'_>, form: Form) -> CommandResult {
    let key = args.at(if form == Form::SearchStore { 2 } else { 1 });
    let at = ctx.at();
    let set = ctx.keyspace.read_value::<ZSet>(at, key)?;
    let query = Query::parse(args, form, set)?;
    let mut meter = ctx.reply.meter();
    let found = set.map_or_else(Vec::new, |set| query.run(set, &mut meter));
    meter.status()?;
    let Some(target) = query.store else {
        // `GEORADIUS` counts as a write even without `STORE`.
        ctx.reply.allow_refusal();
        query.reply(&mut ctx.reply, &found);
        return Ok(());
    };
    let score =
        |found: &Found<'_>| if query.store_distances { found.distance / query.unit } else { found.score };
    let members: Members = copy_members(&ctx.reply, found.iter().map(|found| (score(found), found.member)))?;
    let event = if form == Form::SearchStore { "geosearchstore" } else { "georadiusstore" };
    store_members(ctx, target, event, &members)?;
    // A Redis replica would not understand BYPOLYGON.
    if query.polygon.is_some() && ctx.effects.dirty() > 0 || query.count.is_some() && !members.is_empty() {
        replicate_chosen(ctx, target, &members);
    }
    Ok(())
}

/// Replicates the stored members explicitly, because a Redis replica might break distance ties differently.
fn replicate_chosen(ctx: &mut Ctx<'_>, target: &[u8], members: &Members) {
    ctx.effects.replicate(&[b"DEL", target]);
    for some in members.chunks(AT_ONCE) {
        let scores: Vec<String> = some.iter().map(|(score, _)| format_float(*score)).collect();
        let mut argv: Vec<&[u8]> = vec![b"ZADD", target];
        argv.extend(scores.iter().zip(some).flat_map(|(score, (_, member))| [score.as_bytes(), &**member]));
        ctx.effects.replicate(&argv);
    }
}
