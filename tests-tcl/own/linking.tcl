# Checks properties that depend on how the binary was linked, and so can differ between builds.

test "AiKv's string table replaces Lua's lstring.c" {
    set server [start_server]
    set reply [cli $server EVAL [exec cat $here/../tests/fixtures/lua-string-hash.lua] 0]
    stop_server $server
    assert_equal 1 $reply
}
