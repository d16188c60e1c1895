//! Function libraries: `FUNCTION LOAD` and `FCALL`. Like keys, libraries are part of the dataset and persist
//! until deleted.
//!
//! Source: "Redis functions" in the Redis documentation.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use foldhash::quality::RandomState;
use kv_data::command::CommandError;
use mlua::{Table, Value};

use crate::header::{ScriptFlags, named, of_library};
use crate::machine::{Machine, Program};
use crate::problem::{Chunk, failure};
use crate::{Call, Given, MAX_BYTES, Ready, Terms};
pub use kv_data::rdb::Text;

/// A function registered by a library.
#[derive(Debug)]
pub struct Function {
    /// The name as registered. Lookups are case-insensitive.
    pub name: String,
    /// The description given at registration, if any.
    pub description: Option<Vec<u8>>,
    /// The flags given at registration.
    pub flags: ScriptFlags,
}

impl Function {
    /// The lookup key: the name in lower case.
    fn key(&self) -> Box<[u8]> {
        self.name.as_bytes().to_ascii_lowercase().into()
    }
}

fn not_found() -> CommandError {
    CommandError::text("ERR Function not found")
}

/// A loaded library.
#[derive(Debug)]
pub struct Library {
    /// The source code, including the shebang line.
    pub text: Text,
    /// The library's functions, in registration order.
    pub functions: Vec<Function>,
}

impl Library {
    fn bytes(&self) -> usize {
        let described = |one: &Function| one.name.len() + one.description.as_ref().map_or(0, Vec::len);
        self.text.len() + self.functions.iter().map(described).sum::<usize>()
    }
}

/// The loaded libraries, and the Lua VM that runs them.
#[derive(Debug, Default)]
pub struct Functions {
    /// Created when the first library is loaded.
    engine: Option<Box<Engine>>,
    libraries: BTreeMap<String, Library>,
    /// Index of all functions, keyed by lower-case name.
    places: HashMap<Box<[u8]>, Place, RandomState>,
    bytes: usize,
}

#[derive(Debug)]
struct Place {
    library: String,
    flags: ScriptFlags,
    program: Program,
}

#[derive(Debug)]
struct Engine {
    machine: Rc<Machine>,
    /// The global variables that libraries see.
    place: Table,
    register: mlua::Function,
}

impl Engine {
    fn new() -> mlua::Result<Self> {
        let machine = Rc::new(Machine::new(Chunk("@user_function"))?);
        let (place, register) = machine.prepare(include_str!("functions.lua"))?;
        Ok(Self { machine, place, register })
    }

    /// Atomically stores the functions that a library has registered.
    fn keep(&self, found: &Table, functions: &[Function]) -> Result<Vec<Program>, CommandError> {
        let all = found.raw_get::<Table>("functions").map_err(|error| failure(&error))?;
        let mut kept = Vec::with_capacity(functions.len());
        for one in functions {
            let run = all.raw_get(one.name.to_ascii_lowercase()).map_err(|error| failure(&error));
            match run.and_then(|run| self.machine.keep(&run)) {
                Ok(program) => kept.push(program),
                Err(error) => {
                    kept.into_iter().for_each(|program| self.machine.forget(program));
                    return Err(error);
                }
            }
        }
        Ok(kept)
    }
}

impl Functions {
    /// The libraries by name.
    pub fn libraries(&self) -> impl ExactSizeIterator<Item = (&str, &Library)> {
        self.libraries.iter().map(|(name, library)| (name.as_str(), library))
    }

    /// The source code of all libraries.
    #[must_use]
    pub fn texts(&self) -> Vec<Text> {
        self.libraries.values().map(|library| Arc::clone(&library.text)).collect()
    }

    /// Number of functions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.places.len()
    }

    /// Whether there are no functions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Memory used by the Lua VM, in bytes.
    #[must_use]
    pub fn memory(&self) -> usize {
        self.engine.as_ref().map_or(0, |engine| engine.machine.memory())
    }

    /// The flags of a function.
    ///
    /// # Errors
    /// If there is no function with this name.
    pub fn flags(&self, name: &[u8]) -> Result<ScriptFlags, CommandError> {
        self.find(name).map(|place| place.flags)
    }

    fn find(&self, name: &[u8]) -> Result<&Place, CommandError> {
        let found = self.places.get(name).or_else(|| self.places.get(name.to_ascii_lowercase().as_slice()));
        found.ok_or_else(not_found)
    }

    /// Prepares a function to run. Fails if there is no function with this name.
    #[doc(hidden)]
    pub fn ready(&self, name: &[u8]) -> Result<Ready, CommandError> {
        let &Place { flags, program, .. } = self.find(name)?;
        let machine = Rc::clone(&self.engine.as_ref().ok_or_else(not_found)?.machine);
        Ok(Ready { machine, program, flags: Some(flags), is_function: true })
    }

    /// Loads a library and returns its name. `replace` allows replacing a library of the same name. `until`
    /// is the deadline for registering its functions.
    ///
    /// # Errors
    /// If the source is not a valid library, or the library or one of its functions already exists. The
    /// loaded libraries are left unchanged.
    pub fn load(
        &mut self,
        text: Text,
        replace: bool,
        until: Option<Instant>,
    ) -> Result<String, CommandError> {
        let refuse = |text: String| Err(CommandError::text(format!("ERR {text}")));
        let (name, body) = of_library(&text)?;
        let old = self.libraries.get(&name).map_or(0, Library::bytes);
        if old > 0 && !replace {
            return refuse(format!("Library '{name}' already exists"));
        }
        let engine = match self.engine.take() {
            Some(engine) => engine,
            None => Box::new(Engine::new().map_err(|error| failure(&error))?),
        };
        let engine = self.engine.insert(engine);
        let found = engine.machine.load(body, (&engine.place, &engine.register), until)?;
        let functions = registered(&found)?;
        let taken = |one: &&Function| {
            let place = self.places.get(&one.key());
            place.is_some_and(|place| place.library != name)
        };
        if functions.is_empty() {
            return refuse("No functions registered".to_owned());
        } else if let Some(taken) = functions.iter().find(taken) {
            return refuse(format!("Function {} already exists", taken.name));
        }
        let library = Library { text: Arc::clone(&text), functions };
        if self.bytes - old + library.bytes() > MAX_BYTES {
            return refuse(
                "the size limit for loaded functions has been reached: remove libraries with FUNCTION \
                 DELETE"
                    .to_owned(),
            );
        }
        let programs = engine.keep(&found, &library.functions)?;
        self.remove(&name);
        self.bytes += library.bytes();
        for (one, program) in library.functions.iter().zip(programs) {
            let place = Place { library: name.clone(), flags: one.flags, program };
            self.places.insert(one.key(), place);
        }
        self.libraries.insert(name.clone(), library);
        Ok(name)
    }

    fn remove(&mut self, name: &str) -> bool {
        let Some(library) = self.libraries.remove(name) else { return false };
        self.bytes -= library.bytes();
        for one in &library.functions {
            let place = self.places.remove(&one.key());
            if let Some((engine, place)) = self.engine.as_ref().zip(place) {
                engine.machine.forget(place.program);
            }
        }
        true
    }

    /// Deletes a library.
    ///
    /// # Errors
    /// If there is no library with this name.
    pub fn delete(&mut self, name: &[u8]) -> Result<(), CommandError> {
        let name = String::from_utf8_lossy(name);
        if !self.remove(&name) {
            return Err(CommandError::text("ERR Library not found"));
        }
        Ok(())
    }

    /// Loads several libraries atomically.
    ///
    /// # Errors
    /// If a library cannot be loaded: see [`Functions::load`].
    pub fn restore(
        &mut self,
        texts: &[Text],
        policy: Policy,
        until: Option<Instant>,
    ) -> Result<(), CommandError> {
        let (mut next, mut names) = (Self::default(), BTreeSet::new());
        for text in texts {
            let (name, _) = of_library(text)?;
            if policy == Policy::Append && self.libraries.contains_key(&name) {
                return Err(CommandError::text(format!("ERR Library {name} already exists")));
            }
            names.insert(name);
        }
        let stay = |name: &String| policy != Policy::Flush && !names.contains(name);
        let old = self.libraries.iter().filter(|(name, _)| stay(name)).map(|(_, library)| &library.text);
        for text in old.chain(texts) {
            next.load(Arc::clone(text), false, until)?;
        }
        *self = next;
        Ok(())
    }

    /// Calls a function. Returns its reply.
    ///
    /// # Errors
    /// If there is no such function, if it raised an error, or if it was stopped.
    pub fn run(
        &self,
        name: &[u8],
        given: Given<'_>,
        terms: Terms,
        call: &mut Call<'_>,
    ) -> Result<Vec<u8>, CommandError> {
        self.ready(name)?.run_by(given, terms, call)
    }
}

/// What happens to the existing libraries when others are restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// Keep existing libraries, and fail on a name conflict.
    Append,
    /// Keep existing libraries, but replace them on a name conflict.
    Replace,
    /// Delete all existing libraries.
    Flush,
}

/// The functions that a library has registered.
fn registered(found: &Table) -> Result<Vec<Function>, CommandError> {
    let list = found.sequence_values::<Table>();
    list.map(|one| {
        let one = one.map_err(|error| failure(&error))?;
        let text = |field: &str| match one.raw_get::<Value>(field) {
            Ok(Value::String(text)) => Some(text.as_bytes().to_vec()),
            _ => None,
        };
        let name = String::from_utf8_lossy(&text("name").unwrap_or_default()).into_owned();
        let unknown = || CommandError::text("ERR Error registering functions: unknown flag given");
        let mut flags = ScriptFlags::empty();
        if let Ok(Value::Table(given)) = one.raw_get::<Value>("flags") {
            for flag in given.sequence_values::<Value>() {
                let Ok(Value::String(flag)) = flag else { return Err(unknown()) };
                flags |= ScriptFlags::named(&flag.as_bytes()).ok_or_else(unknown)?;
            }
        }
        Ok(Function { name: named(name, "Function")?, description: text("description"), flags })
    })
    .collect()
}
