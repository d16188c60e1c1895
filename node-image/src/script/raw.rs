//! Safe access to the stack and the tables of Lua, without the handles of mlua, which cost more than a short script.
//!
//! All unsafe code of scripts is here. It rests on three facts about `lua/bridge.c`:
//!
//! - No function that is called from here lets a Lua error escape. So no error jumps over a frame of Rust.
//! - Only [`Runner::run`] runs Lua code or the collector. So an [`Item`] stays valid while its [`Frame`] lives.
//! - A [`Frame`] changes only tables that it has made, and an [`Item`] never shows such a table.
#![expect(unsafe_code, reason = "the calls of C, and the layout of Lua's values")]

use std::cell::Cell;
use std::ffi::{c_int, c_void};
use std::marker::PhantomData;
use std::ptr::NonNull;
use std::rc::Rc;

use mlua::{Function, Lua, ffi, lua_State};

use super::Host;

#[repr(C)]
#[derive(Clone, Copy)]
union Payload {
    object: *const c_void,
    number: f64,
    truth: c_int,
}

/// Lua's `TValue`.
#[repr(C)]
struct Value {
    payload: Payload,
    kind: c_int,
}

/// Lua's `Node`.
#[repr(C)]
struct Place {
    value: Value,
    key: Key,
}

#[repr(C)]
struct Key {
    payload: Payload,
    kind: c_int,
    next: *const Place,
}

#[repr(C)]
struct Slice<T> {
    start: *const T,
    len: usize,
}

#[repr(C)]
struct Parts {
    list: Slice<Value>,
    places: Slice<Place>,
}

#[repr(C)]
#[derive(Debug)]
struct Kit {
    programs: *const c_void,
    globals: *const c_void,
    describe: *const c_void,
}

unsafe extern "C" {
    fn kv_text(string: *const c_void) -> Slice<u8>;
    fn kv_parts(table: *const c_void, parts: *mut Parts);
    fn kv_item(table: *const c_void, index: c_int) -> *const Value;
    fn kv_field(state: *mut lua_State, table: *const c_void, name: Name) -> *const Value;
    fn kv_value(state: *mut lua_State, index: usize) -> *const Value;
    fn kv_number(value: *const Value, number: *mut f64) -> c_int;
    safe fn kv_digits(number: f64, text: &mut [u8; 32]) -> usize;
    fn kv_memory(state: *mut lua_State) -> usize;
    fn kv_charge(state: *mut lua_State, steps: usize);
    fn kv_push_plain(state: *mut lua_State, kind: c_int, number: f64) -> c_int;
    fn kv_push_text(state: *mut lua_State, start: *const u8, len: usize) -> c_int;
    fn kv_push_table(state: *mut lua_State, items: c_int) -> c_int;
    fn kv_gather(state: *mut lua_State, count: c_int) -> c_int;
    fn kv_set_pair(state: *mut lua_State) -> c_int;
    fn kv_set_item(state: *mut lua_State, index: c_int) -> c_int;
    fn kv_wrap(state: *mut lua_State, name: Name) -> c_int;
    fn kv_sink(state: *mut lua_State, count: usize);
    fn kv_drop(state: *mut lua_State, count: usize);
    fn kv_run(state: *mut lua_State, kit: &Kit, program: c_int, passes: c_int, seed: c_int) -> c_int;
}

unsafe extern "C-unwind" {
    fn kv_native(state: *mut lua_State) -> c_int;
}

/// What a function returns to `kv_native` instead of the number of its results.
const RAISE: c_int = -1;
const RAISE_WITH_LINE: c_int = -2;
const NO_MEMORY: c_int = -3;

/// The names of fields that need no look-up of their text. `make_names` in `lua/guard.h` has the same order.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(super) enum Name {
    Err = 2,
    Ok,
    Double,
    BigNumber,
    Verbatim,
    Format,
    String,
    Map,
    Set,
}

/// A value of Lua.
#[derive(Clone, Copy, Debug)]
pub(super) enum Item<'a> {
    Nil,
    Boolean(bool),
    Number(f64),
    Text(&'a [u8]),
    Table(Table<'a>),
    /// `cjson.null`.
    Null,
    /// Any other value, with the name of its type.
    Other(&'static str),
}

/// # Safety
/// `kind` and `payload` are those of a value that stays alive and unchanged for `'a`.
#[inline]
unsafe fn item<'a>(state: *mut lua_State, kind: c_int, payload: Payload) -> Item<'a> {
    // SAFETY: the kind says which field of the payload is set. A string has as many bytes as `kv_text` says.
    unsafe {
        match kind {
            ffi::LUA_TNIL => Item::Nil,
            ffi::LUA_TBOOLEAN => Item::Boolean(payload.truth != 0),
            ffi::LUA_TNUMBER => Item::Number(payload.number),
            ffi::LUA_TSTRING => Item::Text(kv_text(payload.object).items()),
            ffi::LUA_TTABLE => Item::Table(Table { state, table: payload.object, life: PhantomData }),
            ffi::LUA_TLIGHTUSERDATA => Item::Null,
            ffi::LUA_TFUNCTION => Item::Other("function"),
            ffi::LUA_TTHREAD => Item::Other("thread"),
            _ => Item::Other("userdata"),
        }
    }
}

/// # Safety
/// As for [`item`].
#[inline]
unsafe fn item_at<'a>(state: *mut lua_State, value: *const Value) -> Item<'a> {
    // SAFETY: the caller's promise.
    unsafe { item(state, (*value).kind, (*value).payload) }
}

impl<T> Slice<T> {
    /// # Safety
    /// The items stay alive and unchanged for `'a`.
    #[inline]
    unsafe fn items<'a>(self) -> &'a [T] {
        // SAFETY: the caller's promise. Only an empty slice can begin at null.
        if self.len == 0 { &[] } else { unsafe { std::slice::from_raw_parts(self.start, self.len) } }
    }
}

/// A table that can be read. Its metatable is ignored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table<'a> {
    state: *mut lua_State,
    table: *const c_void,
    life: PhantomData<&'a ()>,
}

impl<'a> Table<'a> {
    #[inline]
    fn parts(self) -> (&'a [Value], &'a [Place]) {
        let mut parts = std::mem::MaybeUninit::uninit();
        // SAFETY: the table is alive and unchanged for `'a`, and `kv_parts` sets all fields.
        unsafe {
            kv_parts(self.table, parts.as_mut_ptr());
            let Parts { list, places } = parts.assume_init();
            (list.items(), places.items())
        }
    }

    /// How many places [`Table::pairs`] looks at: those for a list, and those for other keys.
    pub(super) fn room(self) -> (usize, usize) {
        let (list, places) = self.parts();
        (list.len(), places.len())
    }

    /// The item with this index, from 1.
    #[inline]
    pub(super) fn get(self, index: usize) -> Item<'a> {
        let Ok(index) = c_int::try_from(index) else { return Item::Nil };
        // SAFETY: the table keeps its values alive.
        unsafe { item_at(self.state, kv_item(self.table, index)) }
    }

    pub(super) fn field(self, name: Name) -> Item<'a> {
        // SAFETY: the table keeps its values alive.
        unsafe { item_at(self.state, kv_field(self.state, self.table, name)) }
    }

    /// The number of items before the first nil.
    pub(super) fn len(self) -> usize {
        let list = self.parts().0;
        let gap = list.iter().position(|value| value.kind == ffi::LUA_TNIL);
        let more = || (list.len() + 1..).take_while(|index| !matches!(self.get(*index), Item::Nil)).count();
        gap.unwrap_or_else(|| list.len() + more())
    }

    /// The keys and their values, in the order of Lua's `next`.
    #[inline]
    pub(super) fn pairs(self) -> impl Iterator<Item = (Item<'a>, Item<'a>)> {
        let ((list, places), state) = (self.parts(), self.state);
        let list = list.iter().zip(1_u32..).filter(|(value, _)| value.kind != ffi::LUA_TNIL);
        let places = places.iter().filter(|place| place.value.kind != ffi::LUA_TNIL);
        // SAFETY: the table keeps its values alive, and the keys of all values that are not nil.
        unsafe {
            let list = list.map(move |(value, index)| (Item::Number(index.into()), item_at(state, value)));
            list.chain(
                places.map(move |Place { key, value }| {
                    (item(state, key.kind, key.payload), item_at(state, value))
                }),
            )
        }
    }
}

/// Writes a number as Lua does, with 14 digits.
pub(super) fn digits(number: f64, text: &mut [u8; 32]) -> &[u8] {
    let len = kv_digits(number, text);
    text.get(..len).unwrap_or_default()
}

/// Why a function fails.
#[derive(Debug)]
pub(super) enum Fault {
    /// The machine has reached its limit for memory.
    Memory,
    /// An error with this text, after the line of the script.
    Text(String),
    /// The argument with this number, from 1, is not valid.
    Argument(usize, String),
    /// An error with its own code, and without a line.
    Reply(String),
    /// The error is the last value that was pushed.
    Pushed,
}

/// The result of a function. The values that it has pushed are its results.
pub(super) type Outcome = Result<(), Fault>;

/// The arguments of a function, and the values that it has pushed.
#[derive(Debug)]
pub(super) struct Frame<'a> {
    state: *mut lua_State,
    arguments: usize,
    pushed: usize,
    life: PhantomData<&'a ()>,
}

impl<'a> Frame<'a> {
    /// The number of arguments.
    pub(super) fn count(&self) -> usize {
        self.arguments
    }

    /// The argument with this index, from 0.
    #[inline]
    pub(super) fn argument(&self, index: usize) -> Option<Item<'a>> {
        // SAFETY: the arguments stay on the stack, below all that the frame changes.
        (index < self.arguments).then(|| unsafe { item_at(self.state, kv_value(self.state, index)) })
    }

    /// An argument as a number. A text with digits is converted.
    pub(super) fn number(&self, index: usize) -> Option<f64> {
        let mut number = 0.0;
        // SAFETY: the value is on the stack, and stays as it is.
        let is_number =
            index < self.arguments && unsafe { kv_number(kv_value(self.state, index), &mut number) } != 0;
        is_number.then_some(number)
    }

    /// Counts work as so many instructions, so that the time is checked the sooner.
    pub(super) fn charge(&self, steps: usize) {
        // SAFETY: the state is alive.
        unsafe { kv_charge(self.state, steps) }
    }

    /// The number of values that were pushed.
    pub(super) fn pushed(&self) -> usize {
        self.pushed
    }

    /// Replaces `taken` values by one. `work` runs only if so many were pushed, and on failure changes nothing.
    #[inline]
    fn replace(&mut self, taken: usize, work: impl FnOnce(*mut lua_State) -> c_int) -> Outcome {
        if taken > self.pushed || work(self.state) == 0 {
            return Err(Fault::Memory);
        }
        self.pushed = self.pushed - taken + 1;
        Ok(())
    }

    /// Moves `moved` values into the table below them. `work` takes them from the stack also on failure.
    #[inline]
    fn store(&mut self, moved: usize, work: impl FnOnce(*mut lua_State) -> c_int) -> Outcome {
        if moved >= self.pushed {
            return Err(Fault::Memory);
        }
        self.pushed -= moved;
        if work(self.state) == 0 { Err(Fault::Memory) } else { Ok(()) }
    }

    #[inline]
    fn push_plain(&mut self, kind: c_int, number: f64) -> Outcome {
        // SAFETY: the state is alive.
        self.replace(0, |state| unsafe { kv_push_plain(state, kind, number) })
    }

    pub(super) fn push_nil(&mut self) -> Outcome {
        self.push_plain(ffi::LUA_TNIL, 0.0)
    }

    /// Pushes `cjson.null`.
    pub(super) fn push_null(&mut self) -> Outcome {
        self.push_plain(ffi::LUA_TLIGHTUSERDATA, 0.0)
    }

    pub(super) fn push_boolean(&mut self, truth: bool) -> Outcome {
        self.push_plain(ffi::LUA_TBOOLEAN, u8::from(truth).into())
    }

    #[inline]
    pub(super) fn push_number(&mut self, number: f64) -> Outcome {
        self.push_plain(ffi::LUA_TNUMBER, number)
    }

    #[inline]
    pub(super) fn push_text(&mut self, text: &[u8]) -> Outcome {
        // SAFETY: the state is alive, and Lua copies the bytes.
        self.replace(0, |state| unsafe { kv_push_text(state, text.as_ptr(), text.len()) })
    }

    /// Pushes a table with room for a list of so many items.
    #[inline]
    pub(super) fn push_table(&mut self, items: usize) -> Outcome {
        /// Lua raises an error of another kind for a longer list.
        const MOST: usize = 1 << 26;
        // SAFETY: the state is alive.
        self.replace(0, |state| unsafe { kv_push_table(state, items.min(MOST) as c_int) })
    }

    /// Replaces the last values by a list of them.
    pub(super) fn gather(&mut self, count: u16) -> Outcome {
        // SAFETY: the values are on the stack.
        self.replace(count.into(), |state| unsafe { kv_gather(state, count.into()) })
    }

    /// Replaces the last value by a table in which it has this name.
    pub(super) fn wrap(&mut self, name: Name) -> Outcome {
        // SAFETY: the value is on the stack.
        self.replace(1, |state| unsafe { kv_wrap(state, name) })
    }

    /// Moves the last value into the table below it.
    #[inline]
    pub(super) fn set_item(&mut self, index: usize) -> Outcome {
        let index = c_int::try_from(index).map_err(|_| Fault::Memory)?;
        // SAFETY: both values are on the stack, and C checks that the lower one is a table.
        self.store(1, |state| unsafe { kv_set_item(state, index) })
    }

    /// Moves a key and a value into the table below them. A key that is nil or not a number is left out.
    pub(super) fn set_pair(&mut self) -> Outcome {
        // SAFETY: all three values are on the stack, and C checks that the lowest one is a table.
        self.store(2, |state| unsafe { kv_set_pair(state) })
    }

    /// Makes the last value the first result.
    pub(super) fn sink(&mut self) {
        if let Some(others) = self.pushed.checked_sub(1) {
            // SAFETY: all these values are on the stack.
            unsafe { kv_sink(self.state, others) }
        }
    }

    /// Removes the last value.
    pub(super) fn pop(&mut self) {
        if let Some(others) = self.pushed.checked_sub(1) {
            self.pushed = others;
            // SAFETY: the value is on the stack.
            unsafe { kv_drop(self.state, 1) }
        }
    }

    /// Removes all values that were pushed.
    fn clear(&mut self) {
        // SAFETY: all these values are on the stack.
        unsafe { kv_drop(self.state, std::mem::take(&mut self.pushed)) }
    }

    /// Leaves the error of a function as the last value. Returns how `kv_native` is to raise it.
    #[cold]
    fn fail(&mut self, name: &str, fault: Fault) -> c_int {
        if !matches!(fault, Fault::Pushed) {
            self.clear();
        }
        let (pushed, how) = match fault {
            Fault::Memory => return NO_MEMORY,
            Fault::Pushed if self.pushed > 0 => return RAISE,
            Fault::Pushed => (self.push_nil(), RAISE),
            Fault::Text(text) => (self.push_text(text.as_bytes()), RAISE_WITH_LINE),
            Fault::Argument(number, text) => (
                self.push_text(format!("bad argument #{number} to '{name}' ({text})").as_bytes()),
                RAISE_WITH_LINE,
            ),
            Fault::Reply(text) => {
                (self.push_text(text.as_bytes()).and_then(|()| self.wrap(Name::Err)), RAISE)
            }
        };
        pushed.map_or(NO_MEMORY, |()| how)
    }
}

/// A function of Rust, as `kv_native` calls it.
#[repr(C)]
struct Native<F> {
    enter: unsafe extern "C" fn(*mut lua_State, *const Self, usize) -> c_int,
    name: &'static str,
    run: F,
}

/// The functions that a machine can call. They are dropped after the machine is closed.
#[derive(Default)]
struct Natives(Vec<Rc<dyn std::any::Any>>);

/// # Safety
/// Lua calls it, with so many arguments on the stack.
unsafe extern "C" fn enter<F>(state: *mut lua_State, native: *const Native<F>, arguments: usize) -> c_int
where
    F: Fn(&mut Frame<'_>) -> Outcome,
{
    // SAFETY: `Natives` keeps the function alive.
    let native = unsafe { &*native };
    let mut frame = Frame { state, arguments, pushed: 0, life: PhantomData };
    match (native.run)(&mut frame) {
        Ok(()) => c_int::try_from(frame.pushed).unwrap_or(NO_MEMORY),
        Err(fault) => frame.fail(native.name, fault),
    }
}

/// Adds a function to a library. `run` must not use the machine in any other way than by its frame.
pub(super) fn add<F>(lua: &Lua, library: &mlua::Table, name: &'static str, run: F) -> mlua::Result<()>
where
    F: Fn(&mut Frame<'_>) -> Outcome + 'static,
{
    let native = Rc::new(Native { enter: enter::<F>, name, run });
    let pointer = mlua::LightUserData(Rc::as_ptr(&native).cast_mut().cast());
    let mut natives = lua.remove_app_data::<Natives>().unwrap_or_default();
    natives.0.push(native);
    lua.set_app_data(natives);
    // SAFETY: the pointer is on the stack. mlua catches an error, and the closure owns nothing.
    let function: Function =
        unsafe { lua.exec_raw(pointer, |state| ffi::lua_pushcclosure(state, kv_native, 1)) }?;
    library.raw_set(name, function)
}

/// Runs the programs of a machine.
#[derive(Debug)]
pub(super) struct Runner {
    state: *mut lua_State,
    kit: Kit,
    is_running: Cell<bool>,
    /// These keep alive what the pointers above point to.
    _kept: ([mlua::Table; 2], Function, Lua),
}

impl Runner {
    /// `programs` has the programs by their numbers, and `globals` gets `KEYS` and `ARGV`. `describe` gets each error
    /// where it is raised.
    pub(super) fn new(
        lua: &Lua,
        programs: mlua::Table,
        globals: mlua::Table,
        describe: Function,
    ) -> mlua::Result<Self> {
        let mut main = std::ptr::null_mut();
        // SAFETY: the closure leaves the stack alone. Outside of a callback its state is the main one.
        unsafe { lua.exec_raw::<()>((), |state| main = state) }?;
        let kit = Kit {
            programs: programs.to_pointer(),
            globals: globals.to_pointer(),
            describe: describe.to_pointer(),
        };
        Ok(Self {
            state: main,
            kit,
            is_running: Cell::new(false),
            _kept: ([programs, globals], describe, lua.clone()),
        })
    }

    /// The bytes that the values of Lua take.
    pub(super) fn memory(&self) -> usize {
        // SAFETY: the state is alive.
        unsafe { kv_memory(self.state) }
    }

    /// Runs a program. `give` pushes `KEYS` and `ARGV`, which with `passes` are its arguments, too. `read` gets the
    /// result, or the description of the error; it must not use the machine. `None` if the program cannot begin.
    #[inline]
    pub(super) fn run<T>(
        &self,
        (program, passes): (i32, bool),
        give: impl FnOnce(&mut Frame<'_>) -> Outcome,
        read: impl FnOnce(Result<Item<'_>, Item<'_>>) -> T,
    ) -> Option<T> {
        if self.is_running.replace(true) {
            return None;
        }
        let mut frame = Frame { state: self.state, arguments: 0, pushed: 0, life: PhantomData };
        let is_ready = give(&mut frame).is_ok() && frame.pushed == 2;
        // SAFETY: two values are on the stack before and after `kv_run`. The last one stays there until `clear`.
        let outcome = is_ready.then(|| unsafe {
            let status = kv_run(self.state, &self.kit, program, passes.into(), fastrand::i32(..));
            let last = item_at(self.state, kv_value(self.state, (ffi::lua_gettop(self.state) - 1) as usize));
            (status != NO_MEMORY).then(|| read(if status == 0 { Err(last) } else { Ok(last) }))
        });
        frame.clear();
        self.is_running.set(false);
        outcome.flatten()
    }
}

/// The place where the functions of a machine find the host of the running script.
#[derive(Debug, Default)]
pub(super) struct Hosting(Cell<Option<NonNull<dyn Host>>>);

/// Empties a [`Hosting`], also after a panic.
struct Vacate<'a>(&'a Hosting);

impl Drop for Vacate<'_> {
    fn drop(&mut self) {
        self.0.0.set(None);
    }
}

impl Hosting {
    /// Lends the host to [`Hosting::with`] while `work` runs.
    #[inline]
    pub(super) fn during<'h, T>(&self, host: &mut (dyn Host + 'h), work: impl FnOnce() -> T) -> T {
        // SAFETY: only the lifetime changes, and the pointer is removed before that ends.
        let host = unsafe { std::mem::transmute::<NonNull<dyn Host + 'h>, NonNull<dyn Host>>(host.into()) };
        self.0.set(Some(host));
        let _vacate = Vacate(self);
        work()
    }

    /// Calls `work` with the host. `None` if there is none, or if it is in use.
    #[inline]
    pub(super) fn with<T>(&self, work: impl FnOnce(&mut dyn Host) -> T) -> Option<T> {
        let mut host = self.0.take()?;
        // SAFETY: `during` has not returned, and nobody else can reach the pointer until it is put back.
        let outcome = work(unsafe { host.as_mut() });
        self.0.set(Some(host));
        Some(outcome)
    }
}
