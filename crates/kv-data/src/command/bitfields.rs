//! BITFIELD: arbitrary-width integers stored in a string.

use super::bitmaps::bit_offset;
use super::row::{Access, KeyFlags, Need};
use super::{Args, CommandError, CommandResult, Ctx, DataHandler, Event};
use crate::value::Str;

crate::commands! { DataHandler, Bitmap;
    "bitfield" -2 [WRITE DENYOOM] => bitfield, keys: FIRST [Value(RW ACCESS UPDATE VARIABLE_FLAGS)],
        variable: access_of_bitfield, acl: [BITMAP], proxy: Forward, merge: Edit,
        summary: "Gets, sets and increments integer bit fields in a string.",
        usage: "key [GET encoding offset | [OVERFLOW <WRAP | SAT | FAIL>] <SET encoding offset value | INCRBY encoding offset increment>]...",
        since: "3.2.0", complexity: "O(N), where N is the number of operations. Extending the string takes additional time.";
    "bitfield_ro" -2 [READONLY FAST] => bitfield_ro, keys: FIRST [Value(RO ACCESS)], acl: [BITMAP], proxy: Forward,
        summary: "Returns the values of integer bit fields in a string.",
        usage: "key [GET encoding offset]...", since: "6.0.0",
        complexity: "O(N), where N is the number of operations. Extending the string takes additional time.";
}

/// What happens to a number that does not fit into its field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

/// An integer field within a string.
#[derive(Clone, Copy, Debug)]
struct Field {
    signed: bool,
    /// The width in bits: 1 to 64 if signed, 1 to 63 if unsigned.
    width: u32,
    /// The offset of the first bit.
    offset: usize,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    field: Field,
    action: Action,
    overflow: Overflow,
}

impl Field {
    /// Parses a field type such as `u8` or `i16`, and an offset. The offset is in bits, or in multiples of
    /// the width if prefixed with `#`.
    fn parse(ctx: &Ctx<'_>, kind: &[u8], offset: &[u8]) -> Result<Self, CommandError> {
        const INVALID: &str = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.";
        let invalid = || CommandError::text(INVALID);
        let (sign, digits) = kind.split_first().ok_or_else(invalid)?;
        let (signed, max) = match sign {
            b'i' => (true, 64),
            b'u' => (false, 63),
            _ => return Err(invalid()),
        };
        let width = crate::resp::parse_i64(digits).and_then(|width| u32::try_from(width).ok());
        let width = width.filter(|width| (1..=max).contains(width)).ok_or_else(invalid)?;
        let offset = match offset.strip_prefix(b"#") {
            None => bit_offset(ctx, offset)?,
            Some(index) => {
                let offset = bit_offset(ctx, index)?.saturating_mul(width as usize);
                bit_offset(ctx, itoa::Buffer::new().format(offset).as_bytes())?
            }
        };
        Ok(Self { signed, width, offset })
    }

    /// The offset of the byte after the field.
    fn end(self) -> usize {
        (self.offset + self.width as usize).div_ceil(8)
    }

    /// The number of bits to the right of the field in its [`Field::window`].
    fn shift(self) -> u32 {
        128 - (self.offset % 8) as u32 - self.width
    }

    fn mask(self) -> u128 {
        (1 << self.width) - 1
    }

    /// The 16 bytes starting at the field's first byte, zero-padded past the end of the string.
    fn window(self, bytes: &[u8]) -> u128 {
        let bytes = bytes.get(self.offset / 8..).unwrap_or_default();
        let mut window = [0; 16];
        window.iter_mut().zip(bytes).for_each(|(to, from)| *to = *from);
        u128::from_be_bytes(window)
    }

    fn read(self, bytes: &[u8]) -> i128 {
        self.number((self.window(bytes) >> self.shift()) & self.mask())
    }

    /// The number that these bits represent.
    fn number(self, bits: u128) -> i128 {
        let unused = 128 - self.width;
        let number = (bits << unused) as i128;
        if self.signed { number >> unused } else { (bits & self.mask()) as i128 }
    }

    fn write(self, text: &mut Str, number: i128) {
        let window = self.window(text.bytes()) & !(self.mask() << self.shift());
        let window = window | ((number as u128 & self.mask()) << self.shift());
        let (start, bytes) = (self.offset / 8, window.to_be_bytes());
        text.overwrite(start, bytes.get(..self.end() - start).unwrap_or_default());
    }

    /// The number to write. `None` if it does not fit and [`Overflow::Fail`] is set.
    fn fit(self, number: i128, overflow: Overflow) -> Option<i128> {
        let (least, max) = match self.signed {
            true => (-(1 << (self.width - 1)), (1 << (self.width - 1)) - 1),
            false => (0, (1 << self.width) - 1),
        };
        match overflow {
            _ if (least..=max).contains(&number) => Some(number),
            Overflow::Wrap => Some(self.number(number as u128 & self.mask())),
            Overflow::Saturate => Some(number.clamp(least, max)),
            Overflow::Fail => None,
        }
    }
}

impl Step {
    /// The number to write, and the number to reply with. `None` if the number does not fit and [`Overflow::Fail`] is
    /// set.
    fn result(&self, bytes: &[u8]) -> Option<(i128, i128)> {
        let before = self.field.read(bytes);
        match self.action {
            Action::Get => Some((before, before)),
            Action::Set(number) => {
                let number = if self.field.signed { number.into() } else { i128::from(number as u64) };
                Some((self.field.fit(number, self.overflow)?, before))
            }
            Action::Add(by) => {
                let after = self.field.fit(before + i128::from(by), self.overflow)?;
                Some((after, after))
            }
        }
    }
}

fn parse(ctx: &Ctx<'_>, args: Args<'_>) -> Result<Vec<Step>, CommandError> {
    let (mut steps, mut overflow, mut index) = (Vec::new(), Overflow::Wrap, 2);
    while index < args.len() {
        let left = args.len() - index - 1;
        if args.is(index, "OVERFLOW") && left >= 1 {
            overflow = match args.at(index + 1).to_ascii_lowercase().as_slice() {
                b"wrap" => Overflow::Wrap,
                b"sat" => Overflow::Saturate,
                b"fail" => Overflow::Fail,
                _ => return Err(CommandError::text("ERR Invalid OVERFLOW type specified")),
            };
            index += 2;
            continue;
        }
        let gets = args.is(index, "GET") && left >= 2;
        let sets = args.is(index, "SET") && left >= 3;
        if !(gets || sets || args.is(index, "INCRBY") && left >= 3) {
            return Err(CommandError::Syntax);
        }
        let field = Field::parse(ctx, args.at(index + 1), args.at(index + 2))?;
        let action = match (gets, sets) {
            (true, _) => Action::Get,
            (_, true) => Action::Set(args.integer(index + 3)?),
            _ => Action::Add(args.integer(index + 3)?),
        };
        steps.push(Step { field, action, overflow });
        index += if gets { 3 } else { 4 };
    }
    Ok(steps)
}

fn reply(ctx: &mut Ctx<'_>, results: &[Option<i128>]) {
    ctx.reply.array(results.len());
    for result in results {
        match result {
            Some(number) => ctx.reply.integer(i64::try_from(*number).unwrap_or(i64::MAX)),
            None => ctx.reply.nil(),
        }
    }
}

fn read(ctx: &mut Ctx<'_>, args: Args<'_>, steps: &[Step]) -> CommandResult {
    let at = ctx.at();
    let bytes = ctx.keyspace.read_str(at, args.at(1))?.unwrap_or_default();
    let results: Vec<_> = steps.iter().map(|step| Some(step.field.read(bytes))).collect();
    reply(ctx, &results);
    Ok(())
}

fn bitfield_ro(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let steps = parse(ctx, args)?;
    if steps.iter().any(|step| step.action != Action::Get) {
        return Err(CommandError::text("ERR BITFIELD_RO only supports the GET subcommand"));
    }
    read(ctx, args, &steps)
}

/// BITFIELD needs write permission only if it includes SET or INCRBY.
fn access_of_bitfield(args: Args<'_>) -> Option<Access> {
    let writes = (2..args.len()).any(|index| args.is(index, "SET") || args.is(index, "INCRBY"));
    (!writes).then_some(Access { need: Need::Value, flags: KeyFlags::RO | KeyFlags::ACCESS })
}

fn bitfield(ctx: &mut Ctx<'_>, args: Args<'_>) -> CommandResult {
    let steps = parse(ctx, args)?;
    let written = steps.iter().filter(|step| step.action != Action::Get);
    let Some(end) = written.map(|step| step.field.end()).max() else { return read(ctx, args, &steps) };
    ctx.check_length(end)?;
    let (at, key) = (ctx.at(), args.at(1));
    // As in Redis, the string grows to cover the last bit that might be written, even if every write fails on
    // overflow.
    let len = ctx.keyspace.read_str(at, key)?.map_or(0, <[u8]>::len);
    ctx.ensure_edit(key, len, end)?;
    let grows = end > len;
    let mut changes = 0;
    let results: Vec<_> = ctx.keyspace.update_str(at, key, |text| {
        if grows {
            text.overwrite(end - 1, &[0]);
        }
        let run = |step: &Step| {
            let (after, replied) = step.result(text.bytes())?;
            if step.action != Action::Get && (grows || after != step.field.read(text.bytes())) {
                step.field.write(text, after);
                changes += 1;
            }
            Some(replied)
        };
        steps.iter().map(run).collect()
    })?;
    ctx.changed(key, Event::String("setbit"), changes.max(usize::from(grows)));
    reply(ctx, &results);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_any_width_are_read_back_and_leave_their_neighbours_alone() {
        let mut random = fastrand::Rng::with_seed(3);
        for _ in 0..5000 {
            let signed = random.bool();
            let width = random.u32(1..=if signed { 64 } else { 63 });
            let field = Field { signed, width, offset: random.usize(..100) };
            let before: Vec<u8> = (0..30).map(|_| random.u8(..)).collect();
            let mut text = Str::new(&before);
            let number = field.number(u128::from(random.u64(..)) & field.mask());
            assert_eq!(field.fit(number, Overflow::Fail), Some(number));
            field.write(&mut text, number);
            assert_eq!(field.read(text.bytes()), number, "{field:?}");
            let bit = |bytes: &[u8], at: usize| bytes[at / 8] >> (7 - at % 8) & 1;
            let within = field.offset..field.offset + width as usize;
            let others = (0..240).filter(|at| !within.contains(at));
            assert!(others.into_iter().all(|at| bit(&before, at) == bit(text.bytes(), at)), "{field:?}");
        }
    }

    #[test]
    fn what_does_not_fit_wraps_saturates_or_fails() {
        let field = |signed, width| Field { signed, width, offset: 0 };
        for (field, number, wrapped, saturated) in [
            (field(false, 8), 256, 0, 255),
            (field(false, 8), -1, 255, 0),
            (field(true, 8), 128, -128, 127),
            (field(true, 8), -129, 127, -128),
            (field(true, 64), 1 << 63, -(1 << 63), (1 << 63) - 1),
        ] {
            assert_eq!(field.fit(number, Overflow::Wrap), Some(wrapped));
            assert_eq!(field.fit(number, Overflow::Saturate), Some(saturated));
            assert_eq!(field.fit(number, Overflow::Fail), None);
        }
    }
}
