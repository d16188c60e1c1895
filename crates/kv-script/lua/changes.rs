//! Patches to Lua 5.1.5 that fix bugs, make every script promptly interruptible, and improve performance.
//!
//! `build.rs` applies them to a copy of the sources from the `lua-src` crate. Patched files can use the
//! definitions in `guard.h`.

/// A text replacement. `from` must occur exactly once in the file.
pub struct Change {
    pub file: &'static str,
    pub from: &'static str,
    pub to: &'static str,
}

const fn change(file: &'static str, from: &'static str, to: &'static str) -> Change {
    Change { file, from, to }
}

pub const CHANGES: &[Change] = &[
    // CVE-2025-46817: the number of results overflows.
    change(
        "lbaselib.c",
        "n = e - i + 1;",
        "if ((unsigned int)e - (unsigned int)i >= LUAI_MAXCSTACK) return luaL_error(L, \"too many results to unpack\");
  n = e - i + 1;",
    ),
    change("ltable.c", "cast(unsigned int, key-1) <", "cast(unsigned int, key) - 1u <"),
    // CVE-2025-49844: the chunk name is not protected from garbage collection during parsing.
    change(
        "lparser.c",
        "luaX_setinput(L, &lexstate, z, luaS_new(L, name));",
        "setsvalue2s(L, L->top, luaS_new(L, name));
  incr_top(L);
  luaX_setinput(L, &lexstate, z, rawtsvalue(L->top - 1));",
    ),
    change("lparser.c", "return funcstate.f;", "L->top--;\n  return funcstate.f;"),
    // CVE-2025-46819: the number of equals signs overflows.
    change("llex.c", "while (ls->current == '=') {", "while (ls->current == '=' && count < MAX_INT/2) {"),
    // The matcher recurses for each pattern item, so a long pattern can overflow the stack.
    change(
        "lstrlib.c",
        "static const char *match (MatchState *ms, const char *s, const char *p) {",
        "static const char *match_rest (MatchState *ms, const char *s, const char *p) {",
    ),
    change(
        "lstrlib.c",
        "static const char *match (MatchState *ms, const char *s, const char *p);",
        "static const char *match_rest (MatchState *ms, const char *s, const char *p);

static const char *match (MatchState *ms, const char *s, const char *p) {
  const char *end;
  if (ms->L->nCcalls >= MOST_DEPTH) luaL_error(ms->L, \"pattern too complex\");
  work(ms->L, 1);
  ms->L->nCcalls++;
  end = match_rest(ms, s, p);
  ms->L->nCcalls--;
  return end;
}",
    ),
    change(
        "lstrlib.c",
        "while ((s+i)<ms->src_end && singlematch(uchar(*(s+i)), p, ep))",
        "while ((s+i)<ms->src_end && singlematch(uchar(*(s+i)), p, ep) &&
         (ep - p < BYTES_A_STEP || (work(ms->L, (ep - p) / BYTES_A_STEP), 1)))",
    ),
    change("lstrlib.c", "int b = *p;", "int b = *p;\n    work(ms->L, (ms->src_end - s) / BYTES_A_STEP);"),
    // Lua's substring search takes time proportional to the product of the two lengths.
    change("lstrlib.c", "= lmemfind(s+init, l1-init, p, l2)", "= memmem(s+init, l1-init, p, l2)"),
    change("lstrlib.c", "while (n-- > 0)", "while (l > 0 && n-- > 0)"),
    // Lua hashes at most 32 bytes of a string, so similar strings collide.
    change("lobject.h", "unsigned int hash;\n", "unsigned int hash;\n    unsigned int hash_all;\n"),
    change("lstate.h", "#include \"lua.h\"", "#include <stdint.h>\n#include \"lua.h\""),
    change(
        "lstate.h",
        "stringtable strt;",
        "uint64_t secret[2];\n  unsigned short random[3];\n  stringtable strt;",
    ),
    change("lstate.c", "g->frealloc = f;", "make_secret(g->secret);\n  g->frealloc = f;"),
    change("lstring.c", "gco2ts(p)->hash;", "gco2ts(p)->hash_all;"),
    change(
        "lstring.c",
        "static TString *newlstr (",
        "static unsigned int hash_some (const char *str, size_t l);\n\nstatic TString *newlstr (",
    ),
    change("lstring.c", "ts->tsv.hash = h;", "ts->tsv.hash = hash_some(str, l);\n  ts->tsv.hash_all = h;"),
    change(
        "lstring.c",
        "TString *luaS_newlstr (lua_State *L, const char *str, size_t l) {\n  GCObject *o;",
        "static unsigned int hash_some (const char *str, size_t l) {",
    ),
    change(
        "lstring.c",
        "for (o = G(L)->strt.hash[",
        "return h;
}


TString *luaS_newlstr (lua_State *L, const char *str, size_t l) {
  GCObject *o;
  unsigned int h = hash_all(G(L)->secret, str, l);
  charge(L, l / BYTES_A_STEP);
  for (o = G(L)->strt.hash[",
    ),
    change(
        "ltable.c",
        "hashpow2(t, (str)->tsv.hash)",
        "hashpow2(t, (t)->lsizenode > SMALL_TABLE ? (str)->tsv.hash_all : (str)->tsv.hash)",
    ),
    // Read-only tables, which protect the state shared by all scripts.
    change("ltable.c", "cast_byte(~0)", "cast_byte(~LOCKED)"),
    change(
        "lvm.c",
        "*oldval = luaH_set(L, h, key);",
        "*oldval = (check_writable(L, h), luaH_set(L, h, key));",
    ),
    change("lapi.c", "setobj2t(L, luaH_set(", "check_writable(L, hvalue(t));\n  setobj2t(L, luaH_set("),
    change("lapi.c", "setobj2t(L, luaH_setnum(", "check_writable(L, hvalue(o));\n  setobj2t(L, luaH_setnum("),
    change(
        "lapi.c",
        "hvalue(obj)->metatable = mt;",
        "check_writable(L, hvalue(obj));\n      hvalue(obj)->metatable = mt;",
    ),
    change(
        "lbaselib.c",
        "static const luaL_Reg base_funcs[] = {",
        "static const luaL_Reg base_funcs[] = {\n  {\"lock\", lock_table},",
    ),
    // Each VM has its own random number generator, which yields the same sequence as in Redis.
    change(
        "lmathlib.c",
        "(rand()%RAND_MAX) / (lua_Number)RAND_MAX",
        "(nrand48(G(L)->random)%INT32_MAX) / (lua_Number)INT32_MAX",
    ),
    change("lmathlib.c", "srand(luaL_checkint(L, 1));", "seed_random(L, luaL_checkint(L, 1));"),
    // Optimizations: pre-interned names, free lists for memory blocks, and integer conversion without the C
    // library.
    change(
        "lstate.h",
        "typedef struct global_State {",
        "#define NAMES 11
#define SPARE_SIZES 20

typedef struct global_State {
  TString *names[NAMES];
  void *spare[SPARE_SIZES];
  size_t spare_bytes;",
    ),
    change("lstate.c", "g->ud = ud;", "g->ud = ud;\n  memset(g->spare, 0, sizeof(g->spare));\n  g->spare_bytes = 0;"),
    change("lstate.c", "luaX_init(L);", "luaX_init(L);\n  make_names(L);"),
    change("lstate.c", "(*g->frealloc)(g->ud, fromstate(L),", "free_spares(g);\n  (*g->frealloc)(g->ud, fromstate(L),"),
    change("lmem.c", "(*g->frealloc)(g->ud, block,", "resize_block(g, block,"),
    change("lvm.c", "lua_number2str(s, n);", "write_number(s, n);"),
    change("lobject.c", "*result = lua_str2number(", "if (read_digits(s, result)) return 1;\n  *result = lua_str2number("),
    // Account for the work of instructions that can run for a long time.
    change(
        "lvm.c",
        "return l_strcmp(rawtsvalue(l), rawtsvalue(r)) < 0;",
        "return charge_text(L, l), l_strcmp(rawtsvalue(l), rawtsvalue(r)) < 0;",
    ),
    change(
        "lvm.c",
        "return l_strcmp(rawtsvalue(l), rawtsvalue(r)) <= 0;",
        "return charge_text(L, l), l_strcmp(rawtsvalue(l), rawtsvalue(r)) <= 0;",
    ),
    change(
        "lvm.c",
        "const TValue *b, *c;\n",
        "const TValue *b, *c;\n  charge_text(L, rb);\n  charge_text(L, rc);\n",
    ),
    change(
        "ldo.c",
        "    ci->top = L->top + LUA_MINSTACK;",
        "    ci->top = L->top + LUA_MINSTACK;\n    charge_arguments(L);",
    ),
    change(
        "ltable.c",
        "int oldasize = t->sizearray;",
        "int oldasize = t->sizearray;\n  charge(L, ((size_t)nasize + (size_t)nhsize) / 4);",
    ),
    change(
        "ltable.c",
        "for (i++; i < t->sizearray; i++) {",
        "for (i++; i < t->sizearray; i++, charge(L, 1)) {",
    ),
    change(
        "ltable.c",
        "for (i -= t->sizearray; i < sizenode(t); i++) {",
        "for (i -= t->sizearray; i < sizenode(t); i++, charge(L, 1)) {",
    ),
    change("ltablib.c", "for (i = e; i > pos; i--) {", "for (i = e; i > pos; i--) {\n        work(L, 1);"),
    change("ltablib.c", "for ( ;pos<e; pos++) {", "for ( ;pos<e; pos++) {\n    work(L, 1);"),
    change(
        "ltablib.c",
        "static int sort_comp (lua_State *L, int a, int b) {",
        "static int sort_comp (lua_State *L, int a, int b) {\n  work(L, 1);",
    ),
    change("llex.c", "ls->lastline = ls->linenumber;", "work(ls->L, 1);\n  ls->lastline = ls->linenumber;"),
    change(
        "lcode.c",
        "while ((next = getjump(fs, list)) != NO_JUMP)",
        "while (work(fs->L, 1), (next = getjump(fs, list)) != NO_JUMP)",
    ),
];
