//! Safe access to the Lua stack and tables that bypasses mlua's handles, whose overhead exceeds the run time
//! of a short script.
//!
//! All unsafe scripting code is in this module. It relies on three invariants of `lua/bridge.c`:
//!
//! - No function called from here lets a Lua error escape, so an error never unwinds through a Rust frame.
//! - Only [`Runner::run`] runs Lua code or the garbage collector, so an [`Item`] stays valid for the lifetime
//!   of its [`Frame`].
//! - A [`Frame`] only modifies tables that it created, and an [`Item`] never refers to such a table.
#![expect(unsafe_code, reason = "FFI calls and direct access to Lua's value layout")]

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
struct TableStorage {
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
    fn kv_parts(table: *const c_void, parts: *mut TableStorage);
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

/// Error codes that a function returns to `kv_native` in place of a result count.
const RAISE: c_int = -1;
const RAISE_WITH_LINE: c_int = -2;
const NO_MEMORY: c_int = -3;

/// Pre-interned field names. The order must match `make_names` in `lua/guard.h`.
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

/// A borrowed Lua value.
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
/// `kind` and `payload` must belong to a value that stays alive and unchanged for `'a`.
#[inline]
unsafe fn item<'a>(state: *mut lua_State, kind: c_int, payload: Payload) -> Item<'a> {
    // SAFETY: `kind` identifies the active field of the payload, and `kv_text` returns the string's true
    // length.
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
    // SAFETY: guaranteed by the caller.
    unsafe { item(state, (*value).kind, (*value).payload) }
}

impl<T> Slice<T> {
    /// # Safety
    /// The items must stay alive and unchanged for `'a`.
    #[inline]
    unsafe fn items<'a>(self) -> &'a [T] {
        // SAFETY: guaranteed by the caller. The pointer can be null only if the slice is empty.
        if self.len == 0 { &[] } else { unsafe { std::slice::from_raw_parts(self.start, self.len) } }
    }
}

/// A read-only view of a table. Its metatable is ignored.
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
            let TableStorage { list, places } = parts.assume_init();
            (list.items(), places.items())
        }
    }

    /// The number of slots that [`Table::pairs`] visits in the array part and in the hash part.
    pub(super) fn room(self) -> (usize, usize) {
        let (list, places) = self.parts();
        (list.len(), places.len())
    }

    /// The item at the 1-based `index`.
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

/// Formats a number as Lua does, with 14 significant digits.
pub(super) fn digits(number: f64, text: &mut [u8; 32]) -> &[u8] {
    let len = kv_digits(number, text);
    text.get(..len).unwrap_or_default()
}

/// An error from a native function.
#[derive(Debug)]
pub(super) enum Fault {
    /// The VM reached its memory limit.
    Memory,
    /// An error message, to be prefixed with the script's line number.
    Text(String),
    /// The argument at this 1-based position is invalid.
    Argument(usize, String),
    /// An error reply with its own code and no line number.
    Reply(String),
    /// The error value is on top of the stack.
    Pushed,
}

/// The outcome of a native function. On success, the values that it pushed are its return values.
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

    /// The argument at the 0-based `index`.
    #[inline]
    pub(super) fn argument(&self, index: usize) -> Option<Item<'a>> {
        // SAFETY: the arguments stay on the stack, below anything that the frame modifies.
        (index < self.arguments).then(|| unsafe { item_at(self.state, kv_value(self.state, index)) })
    }

    /// The argument at `index` as a number. Numeric strings are coerced.
    pub(super) fn number(&self, index: usize) -> Option<f64> {
        let mut number = 0.0;
        // SAFETY: the value is on the stack, and is not modified.
        let is_number =
            index < self.arguments && unsafe { kv_number(kv_value(self.state, index), &mut number) } != 0;
        is_number.then_some(number)
    }

    /// Charges `steps` instructions to the script, so that the time limit is checked sooner.
    pub(super) fn charge(&self, steps: usize) {
        // SAFETY: the state is alive.
        unsafe { kv_charge(self.state, steps) }
    }

    /// The number of values that were pushed.
    pub(super) fn pushed(&self) -> usize {
        self.pushed
    }

    /// Replaces the top `taken` values with one. `work` runs only if that many were pushed, and must leave
    /// the stack unchanged on failure.
    #[inline]
    fn replace(&mut self, taken: usize, work: impl FnOnce(*mut lua_State) -> c_int) -> Outcome {
        if taken > self.pushed || work(self.state) == 0 {
            return Err(Fault::Memory);
        }
        self.pushed = self.pushed - taken + 1;
        Ok(())
    }

    /// Moves the top `moved` values into the table below them. `work` must pop them even on failure.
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

    /// Pushes a table preallocated for `items` array elements.
    #[inline]
    pub(super) fn push_table(&mut self, items: usize) -> Outcome {
        /// For larger arrays, Lua raises an error other than out-of-memory.
        const MAX: usize = 1 << 26;
        // SAFETY: the state is alive.
        self.replace(0, |state| unsafe { kv_push_table(state, items.min(MAX) as c_int) })
    }

    /// Replaces the top `count` values with an array that contains them.
    pub(super) fn gather(&mut self, count: u16) -> Outcome {
        // SAFETY: the values are on the stack.
        self.replace(count.into(), |state| unsafe { kv_gather(state, count.into()) })
    }

    /// Wraps the top value in a table, under the field `name`.
    pub(super) fn wrap(&mut self, name: Name) -> Outcome {
        // SAFETY: the value is on the stack.
        self.replace(1, |state| unsafe { kv_wrap(state, name) })
    }

    /// Pops the top value into the table below it.
    #[inline]
    pub(super) fn set_item(&mut self, index: usize) -> Outcome {
        let index = c_int::try_from(index).map_err(|_| Fault::Memory)?;
        // SAFETY: both values are on the stack, and C checks that the lower one is a table.
        self.store(1, |state| unsafe { kv_set_item(state, index) })
    }

    /// Pops a key and a value into the table below them. The pair is dropped if the key is nil or NaN.
    pub(super) fn set_pair(&mut self) -> Outcome {
        // SAFETY: all three values are on the stack, and C checks that the lowest one is a table.
        self.store(2, |state| unsafe { kv_set_pair(state) })
    }

    /// Moves the top value below the other results.
    pub(super) fn sink(&mut self) {
        if let Some(others) = self.pushed.checked_sub(1) {
            // SAFETY: all these values are on the stack.
            unsafe { kv_sink(self.state, others) }
        }
    }

    /// Pops the top value.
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

    /// Pushes the error value, and returns the code that tells `kv_native` how to raise it.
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

/// A Rust function in the layout that `kv_native` expects.
#[repr(C)]
struct Native<F> {
    enter: unsafe extern "C" fn(*mut lua_State, *const Self, usize) -> c_int,
    name: &'static str,
    run: F,
}

/// Keeps a VM's native functions alive until after the VM is closed.
#[derive(Default)]
struct Natives(Vec<Rc<dyn std::any::Any>>);

/// # Safety
/// Must be called by Lua, with `arguments` values on the stack.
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

/// Registers a function in a library. `run` must access the VM only through its frame.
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

/// Runs a VM's compiled programs.
#[derive(Debug)]
pub(super) struct Runner {
    state: *mut lua_State,
    kit: Kit,
    is_running: Cell<bool>,
    /// Keeps the targets of the raw pointers above alive.
    _kept: ([mlua::Table; 2], Function, Lua),
}

impl Runner {
    /// `programs` maps indices to programs, and `globals` receives `KEYS` and `ARGV`. `describe` is the error
    /// handler, called at the point where an error is raised.
    pub(super) fn new(
        lua: &Lua,
        programs: mlua::Table,
        globals: mlua::Table,
        describe: Function,
    ) -> mlua::Result<Self> {
        let mut main = std::ptr::null_mut();
        // SAFETY: the closure does not touch the stack. Outside a callback, it receives the main Lua state.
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

    /// Memory used by Lua values, in bytes.
    pub(super) fn memory(&self) -> usize {
        // SAFETY: the state is alive.
        unsafe { kv_memory(self.state) }
    }

    /// Runs a program. `give` pushes `KEYS` and `ARGV`, which are also passed as parameters if `passes` is
    /// set. `read` receives the result or the error description, and must not use the VM. Returns `None` if
    /// the program could not be started.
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

/// Gives native functions access to the host of the running script.
#[derive(Debug, Default)]
pub(super) struct Hosting(Cell<Option<NonNull<dyn Host>>>);

/// A guard that clears a [`Hosting`], even on panic.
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
        // SAFETY: this only erases the lifetime, and the pointer is cleared before the borrow ends.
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
