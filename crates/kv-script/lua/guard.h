/*
** What the machine of the node's scripts has that Lua 5.1 lacks. `changes.rs` says where it is used.
*/
#ifndef guard_h
#define guard_h

#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "lua.h"
#include "lauxlib.h"

#include "ldebug.h"
#include "ldo.h"
#include "lobject.h"
#include "lstate.h"
#include "lstring.h"

/* The bit of a table's flags that says that nothing may be written to it. Lua uses the lower five. */
#define LOCKED 0x80

/* Tables of more places, as a power of 2, find strings by the hash that nobody outside can foresee. Smaller ones have too few
** places for an attack, and keep the order in which Redis walks them. */
#define SMALL_TABLE 6

/* How deep a pattern may make the matcher call itself: what is left of C's calls belongs to who handles the error. */
#define MOST_DEPTH (LUAI_MAXCCALLS - 20)

static inline void check_writable (lua_State *L, const Table *t) {
  if (t->flags & LOCKED) luaG_runerror(L, "Attempt to modify a readonly table");
}

/* lock(table[, false]): nothing can be written to it, or again. Returns it. */
static inline int lock_table (lua_State *L) {
  Table *t;
  luaL_checktype(L, 1, LUA_TTABLE);
  t = (Table *)lua_topointer(L, 1);
  t->flags = lua_type(L, 2) == LUA_TBOOLEAN && !lua_toboolean(L, 2) ? 0 : t->flags | LOCKED;
  lua_settop(L, 1);
  return 1;
}

/* Work that is done within one instruction counts as so many: the hook that looks at the time comes the sooner. */
static inline void charge (lua_State *L, size_t steps) {
  int left = L->hookcount;
  L->hookcount = left > 0 && steps < (size_t)left ? left - (int)steps : 1;
}

/* Comparing or copying this many bytes takes as long as an instruction. */
#define BYTES_A_STEP 64

static inline void charge_text (lua_State *L, const TValue *value) {
  if (ttisstring(value)) charge(L, tsvalue(value)->len / BYTES_A_STEP);
}

static inline void charge_arguments (lua_State *L) {
  const TValue *argument;
  for (argument = L->base; argument < L->top; argument++) charge_text(L, argument);
}

/* The same within a function of a library, where the hook can run, and end it, at once. */
static inline void work (lua_State *L, size_t steps) {
  charge(L, steps);
  if (L->hookcount == 1 && (L->hookmask & LUA_MASKCOUNT)) {
    resethookcount(L);
    luaD_callhook(L, LUA_HOOKCOUNT, -1);
  }
}

static inline uint64_t folded (uint64_t a, uint64_t b) {
  unsigned __int128 product = (unsigned __int128)a * b;
  return (uint64_t)product ^ (uint64_t)(product >> 64);
}

/* Where the system has no random bytes, the places of things in memory are as good as it gets. */
static inline void make_secret (uint64_t secret[2]) {
  if (getentropy(secret, 2 * sizeof(secret[0])) != 0) {
    secret[0] = (uintptr_t)secret;
    secret[1] = (uintptr_t)&luaD_callhook;
  }
}

/* As POSIX' srand48 does it. */
static inline void seed_random (lua_State *L, int seed) {
  unsigned short *random = G(L)->random;
  random[0] = 0x330E;
  random[1] = (unsigned short)seed;
  random[2] = (unsigned short)((unsigned int)seed >> 16);
}

/* A hash of all bytes, by a secret of this machine. */
static inline unsigned int hash_all (const uint64_t secret[2], const char *text, size_t len) {
  uint64_t hash = secret[0] ^ len, word;
  for (; len >= sizeof(word); text += sizeof(word), len -= sizeof(word)) {
    memcpy(&word, text, sizeof(word));
    hash = folded(hash ^ word, secret[1]);
  }
  for (word = 0; len > 0; len--) word = word << 8 | (unsigned char)text[len - 1];
  return (unsigned int)folded(hash ^ word, secret[1]);
}

/* The names that the node looks up or sets for each script. `Name` in `src/script/raw.rs` has the same order. */
enum { NAME_KEYS, NAME_ARGV };

static inline void make_names (lua_State *L) {
  static const char *const names[NAMES] = {
    "KEYS", "ARGV", "err", "ok", "double", "big_number", "verbatim_string", "format", "string", "map", "set"
  };
  int i;
  for (i = 0; i < NAMES; i++) {
    G(L)->names[i] = luaS_new(L, names[i]);
    luaS_fix(G(L)->names[i]);
  }
}

/* Small blocks of memory have sizes that are multiples of GRAIN. Freed ones are used again, up to MOST_SPARE bytes:
** the collector frees hundreds at a time, which the system's allocator is slow at. */
#define GRAIN 16
#define MOST_SPARE (64 * 1024)
#define is_small(size) ((size) <= GRAIN * SPARE_SIZES)
#define rounded(size) (is_small(size) ? ((size) + GRAIN - 1) / GRAIN * GRAIN : (size))
#define spares(g, size) ((g)->spare[(size) / GRAIN - 1])

static inline void *resize_block (global_State *g, void *block, size_t old, size_t size) {
  void *made = NULL;
  old = rounded(old);
  size = rounded(size);
  if (old == size) return block;
  if (!is_small(old) || !is_small(size)) return (*g->frealloc)(g->ud, block, old, size);
  if (size > 0) {
    made = spares(g, size);
    if (made != NULL) {
      spares(g, size) = *(void **)made;
      g->spare_bytes -= size;
    }
    else if (size < old) return (*g->frealloc)(g->ud, block, old, size);  /* shrinking must not fail */
    else if ((made = (*g->frealloc)(g->ud, NULL, 0, size)) == NULL) return NULL;
    if (old == 0) return made;
    memcpy(made, block, old < size ? old : size);
  }
  if (g->spare_bytes + old > MOST_SPARE) (*g->frealloc)(g->ud, block, old, 0);
  else {
    *(void **)block = spares(g, old);
    spares(g, old) = block;
    g->spare_bytes += old;
  }
  return made;
}

static inline void free_spares (global_State *g) {
  size_t size;
  for (size = GRAIN; is_small(size); size += GRAIN) {
    while (spares(g, size) != NULL) {
      void *block = spares(g, size);
      spares(g, size) = *(void **)block;
      (*g->frealloc)(g->ud, block, size, 0);
    }
  }
}

/* Whole numbers below this one have at most the 14 digits that Lua writes. */
#define PLAIN_BELOW 1e14

/* Writes a number as Lua does, whole numbers without `sprintf`. Returns the length. */
static inline size_t write_number (char *text, lua_Number number) {
  char digits[16], *first = digits + sizeof(digits);
  size_t len;
  uint64_t rest;
  if (!(fabs(number) < PLAIN_BELOW) || number != (int64_t)number || (number == 0 && signbit(number)))
    return sprintf(text, LUA_NUMBER_FMT, number);
  rest = (uint64_t)(int64_t)fabs(number);
  do *--first = '0' + rest % 10; while ((rest /= 10) > 0);
  if (number < 0) *--first = '-';
  len = digits + sizeof(digits) - first;
  memcpy(text, first, len);
  text[len] = 0;
  return len;
}

/* Reads a text of at most 15 digits without `strtod`. Returns 0 for any other text. */
static inline int read_digits (const char *text, lua_Number *number) {
  int64_t value = 0;
  int len = 0;
  for (; len < 15 && text[len] >= '0' && text[len] <= '9'; len++) value = value * 10 + (text[len] - '0');
  *number = (lua_Number)value;
  return len > 0 && text[len] == 0;
}

#endif
