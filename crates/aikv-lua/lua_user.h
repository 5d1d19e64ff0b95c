/* AiKv's changes to Lua 5.1.5. `build.rs` makes `lua.h` include this file, through Lua's LUA_USER_H.
 * Each source file of Lua first defines a macro with its own name, such as `lvm_c`. */

/* `string_table.rs` defines these three functions. */
#ifdef lstring_c
#define luaS_newlstr unused_newlstr
#define luaS_newudata unused_newudata
#define luaS_resize unused_resize
#endif

#ifdef lvm_c
/* `lua.h` declares this type only after it has included this file. */
typedef LUA_NUMBER lua_Number;
#include "ltable.h"

/* Defined in `number.rs`. */
void aikv_number_to_string(char text[LUAI_MAXNUMBER2STR], double number);
#undef lua_number2str
#define lua_number2str aikv_number_to_string

/* Like `luaH_get`, with the two common cases inlined into the interpreter. */
static inline const TValue *find_slot(Table *table, const TValue *key) {
    if (ttisstring(key)) {
        Node *node = gnode(table, lmod(((TString *)gcvalue(key))->tsv.hash, sizenode(table)));
        while (!ttisstring(gkey(node)) || gcvalue(gkey(node)) != gcvalue(key)) {
            if ((node = gnext(node)) == NULL) return luaO_nilobject;
        }
        return gval(node);
    }
    if (ttisnumber(key) && nvalue(key) >= 1 && nvalue(key) <= table->sizearray) {
        int index = (int)nvalue(key);
        if (index == nvalue(key)) return &table->array[index - 1];
    }
    return luaH_get(table, key);
}
#define luaH_get find_slot

/* Every assignment of a script passes here. The bit is `READ_ONLY` in `layout.rs`. */
LUAI_FUNC void luaG_runerror(lua_State *L, const char *format, ...);
static inline TValue *writable_slot(lua_State *L, Table *table, const TValue *key) {
    if (table->marked & 0x80) luaG_runerror(L, "Attempt to modify a readonly table");
    const TValue *slot = find_slot(table, key);
    if (slot == luaO_nilobject) return luaH_set(L, table, key);
    table->flags = 0;
    return (TValue *)slot;
}
#define luaH_set writable_slot
#endif
