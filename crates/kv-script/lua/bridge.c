/*
** What `src/script/raw.rs` calls. No function here raises an error, runs Lua code or collects garbage, except for
** `kv_run`, which catches all errors, and `kv_native`, which does so after Rust has returned.
**
** New tables need no barriers: they stay white, since the collector stands still while they are filled.
*/

/* Rust reads values and the places of tables directly. */
_Static_assert(sizeof(TValue) == sizeof(struct { Value value; int type; }), "a value is a payload and a type");
_Static_assert(sizeof(Node) == sizeof(struct { TValue value; struct { Value value; int type; void *next; } key; }),
               "a place is a value, a key and a link");

typedef struct { const char *start; size_t len; } Text;
typedef struct { const TValue *list; size_t items; const Node *places; size_t count; } TableStorage;

Text kv_text (const TString *string) {
  return (Text){getstr(string), string->tsv.len};
}

void kv_parts (const Table *t, TableStorage *parts) {
  *parts = (TableStorage){t->array, t->sizearray, t->node, t->node == dummynode ? 0 : sizenode(t)};
}

const TValue *kv_item (Table *t, int index) {
  return luaH_getnum(t, index);
}

const TValue *kv_field (lua_State *L, Table *t, int name) {
  return luaH_getstr(t, G(L)->names[name]);
}

/* The value with this number in the present call, from 0. */
const TValue *kv_value (lua_State *L, size_t index) {
  return index < (size_t)(L->top - L->base) ? L->base + index : luaO_nilobject;
}

int kv_number (const TValue *value, lua_Number *number) {
  TValue converted;
  if (!tonumber(value, &converted)) return 0;
  *number = nvalue(value);
  return 1;
}

size_t kv_digits (lua_Number number, char text[LUAI_MAXNUMBER2STR]) {
  return write_number(text, number);
}

size_t kv_memory (lua_State *L) {
  return G(L)->totalbytes;
}

void kv_charge (lua_State *L, size_t steps) {
  charge(L, steps);
}

/* The functions that return an int return 0 if memory is short. */
#define attempt(L, work, data) (luaD_rawrunprotected(L, work, data) == 0)

static void grow_stack (lua_State *L, void *unused) {
  luaD_growstack(L, LUA_MINSTACK);
}

static inline int has_room (lua_State *L) {
  return L->stack_last - L->top > 2 || attempt(L, grow_stack, NULL);
}

/* Pushes nil, a boolean, a number, or the null of JSON. */
int kv_push_plain (lua_State *L, int type, lua_Number number) {
  if (!has_room(L)) return 0;
  switch (type) {
    case LUA_TNUMBER: setnvalue(L->top, number); break;
    case LUA_TBOOLEAN: setbvalue(L->top, number != 0); break;
    case LUA_TLIGHTUSERDATA: setpvalue(L->top, NULL); break;
    default: setnilvalue(L->top);
  }
  L->top++;
  return 1;
}

static void push_text (lua_State *L, void *data) {
  const Text *text = data;
  setsvalue2s(L, L->top, luaS_newlstr(L, text->start, text->len));
  L->top++;
}

int kv_push_text (lua_State *L, const char *start, size_t len) {
  Text text = {start, len};
  return has_room(L) && attempt(L, push_text, &text);
}

static void push_table (lua_State *L, void *items) {
  sethvalue(L, L->top, luaH_new(L, *(int *)items, 0));
  L->top++;
}

int kv_push_table (lua_State *L, int items) {
  return has_room(L) && attempt(L, push_table, &items);
}

/* A list with gaps grows item by item, as in Redis: the operator `#` depends on that. */
static void gather (lua_State *L, void *data) {
  int count = *(int *)data, whole = 0, i;
  StkId first = L->top - count;
  Table *t;
  while (whole < count && !ttisnil(first + whole)) whole++;
  t = luaH_new(L, whole == count ? count : 0, 0);
  for (i = 0; i < count; i++) {
    TValue *place = whole == count ? &t->array[i] : luaH_setnum(L, t, i + 1);
    setobj2t(L, place, first + i);
  }
  sethvalue(L, first, t);
  L->top = first + 1;
}

/* Replaces the last values by a list of them. */
int kv_gather (lua_State *L, int count) {
  return has_room(L) && attempt(L, gather, &count);
}

static void set_pair (lua_State *L, void *key) {
  Table *t = hvalue(L->top - 3);
  setobj2t(L, luaH_set(L, t, L->top - 2), L->top - 1);
}

/* Moves a key and a value into the table below them. A key that no table can have is left out. */
int kv_set_pair (lua_State *L) {
  const TValue *key = L->top - 2;
  int is_key = !ttisnil(key) && !(ttisnumber(key) && luai_numisnan(nvalue(key)));
  int done = ttistable(L->top - 3) && (!is_key || attempt(L, set_pair, NULL));
  L->top -= 2;
  return done;
}

static void set_item (lua_State *L, void *index) {
  setobj2t(L, luaH_setnum(L, hvalue(L->top - 2), *(int *)index), L->top - 1);
}

/* Moves a value into the table below it. */
int kv_set_item (lua_State *L, int index) {
  int done = ttistable(L->top - 2);
  if (done && (unsigned int)index - 1u < (unsigned int)hvalue(L->top - 2)->sizearray) {
    setobj2t(L, &hvalue(L->top - 2)->array[index - 1], L->top - 1);
  }
  else done = done && attempt(L, set_item, &index);
  L->top--;
  return done;
}

static void wrap (lua_State *L, void *name) {
  Table *t = luaH_new(L, 0, 1);
  setobj2t(L, luaH_setstr(L, t, name), L->top - 1);
  t->flags = 0;
  sethvalue(L, L->top - 1, t);
}

/* Replaces the last value by a table in which it has this name. */
int kv_wrap (lua_State *L, int name) {
  return attempt(L, wrap, G(L)->names[name]);
}

/* Moves the last value in front of the `count` values before it. */
void kv_sink (lua_State *L, size_t count) {
  TValue last = L->top[-1];
  memmove(L->top - count, L->top - count - 1, count * sizeof(TValue));
  L->top[-1 - (ptrdiff_t)count] = last;
}

void kv_drop (lua_State *L, size_t count) {
  L->top -= count;
}

/* Lua's own functions expect the stack to end within the frame of the present call. */
static inline void cover_stack (lua_State *L) {
  if (L->ci->top < L->top) L->ci->top = L->top;
}

/* What a function of Rust returns instead of the number of its results. The error is the last value. */
enum { RAISE = -1, RAISE_WITH_LINE = -2, NO_MEMORY = -3 };

typedef struct Native { int (*enter)(lua_State *L, const struct Native *native, size_t arguments); } Native;

/* Calls the function of Rust that the first upvalue points to. */
int kv_native (lua_State *L) {
  const Native *native = pvalue(&curr_func(L)->c.upvalue[0]);
  int results = native->enter(L, native, L->top - L->base);
  cover_stack(L);
  if (results == NO_MEMORY) luaD_throw(L, LUA_ERRMEM);
  if (results == RAISE_WITH_LINE && lua_checkstack(L, LUA_MINSTACK)) {
    luaL_where(L, 1);
    lua_insert(L, -2);
    lua_concat(L, 2);
  }
  if (results < 0) return lua_error(L);
  luaC_checkGC(L);
  return results;
}

/* The values that all programs of a machine need. */
typedef struct { Table *programs, *globals; Closure *describe; } Kit;

static void set_global (lua_State *L, Table *globals, int name, const TValue *value) {
  TValue *place = (TValue *)luaH_getstr(globals, G(L)->names[name]);
  if (place == luaO_nilobject) return;
  setobj2t(L, place, value);
  luaC_barriert(L, globals, value);
}

static void start (lua_State *L, void *arguments) {
  luaC_checkGC(L);
  L->top -= 2 - *(int *)arguments;
  luaD_call(L, L->top - *(int *)arguments - 1, 1);
}

/* Runs a program. The last two values become KEYS and ARGV; with `passes` they are its arguments, too. Two other
** values take their places: the second is the result, or the error. Returns whether the program has succeeded, or
** NO_MEMORY if it has not begun. */
int kv_run (lua_State *L, const Kit *kit, int program, int passes, int seed) {
  StkId first;
  int arguments = passes ? 2 : 0;
  if (!has_room(L)) return NO_MEMORY;
  first = L->top - 2;
  set_global(L, kit->globals, NAME_KEYS, first);
  set_global(L, kit->globals, NAME_ARGV, first + 1);
  setobjs2s(L, first + 2, first);
  setobjs2s(L, first + 3, first + 1);
  setclvalue(L, first, kit->describe);
  setobj2s(L, first + 1, luaH_getnum(kit->programs, program));
  L->top += 2;
  cover_stack(L);
  seed_random(L, seed);
  resethookcount(L);
  return luaD_pcall(L, start, &arguments, savestack(L, first + 1), savestack(L, first)) == 0;
}
