# Runs the single-node commands from docs/TROUBLESHOOTING.md as an operator would.

test "startup fails with status 1 if the port is in use" {
    set server [start_server]
    lassign [run $aikv --port [lindex $server 0]] status output
    stop_server $server
    assert_equal 1 $status
    assert_match "*Address already in use*" $output
}

test "startup fails if the data directory cannot be created" {
    lassign [run $aikv --port [free_port] --dir /proc/no/such/place] status output
    assert_equal 1 $status
    assert_match "*No such file or directory*" $output
}

test "configuration errors include the file, line, option and reason" {
    set path $work/invalid.toml
    set file [open $path w]
    puts $file "\[server\]\nport = 70000"
    close $file
    lassign [run $aikv --config $path] status output
    assert_equal 1 $status
    assert_match "*Invalid configuration: *invalid.toml:2: port*1*65535*" $output
    set file [open $path w]
    puts $file "\[storage\]\nengine = \"rocks\""
    close $file
    lassign [run $aikv check config $path] status output
    assert_equal 1 $status
    assert_match "*Invalid configuration: *memory*aidb*" $output
}

test "command errors and key inspection match the guide" {
    set server [start_server]
    assert_equal OK [cli $server SET mykey hello]
    assert_match "*ERR wrong number of arguments for 'set' command*" [cli $server SET key]
    assert_equal string [cli $server TYPE mykey]
    assert_equal 1 [cli $server EXISTS mykey]
    assert_equal -1 [cli $server TTL mykey]
    assert_equal mykey [cli $server KEYS *]
    stop_server $server
}

test "SLOWLOG, INFO and CLIENT LIST return diagnostics" {
    set server [start_server]
    cli $server CONFIG SET slowlog-log-slower-than 0
    cli $server SET mykey hello
    assert_match "*SET*mykey*hello*" [cli $server SLOWLOG GET 10]
    assert_match "*cmdstat_set:calls=1,*" [cli $server INFO commandstats]
    assert_match "*used_memory:*used_memory_human:*" [cli $server INFO memory]
    assert_match "*db0:keys=1,expires=0*" [cli $server INFO keyspace]
    assert_match "*connected_clients:1*" [cli $server INFO clients]
    assert_match "id=*addr=127.0.0.1:*cmd=client|list*" [cli $server CLIENT LIST]
    assert_match "*encoding:embstr*" [cli $server DEBUG OBJECT mykey]
    assert_equal 1 [cli $server DBSIZE]
    assert_match "*mykey*" [cli $server SCAN 0 COUNT 1000]
    stop_server $server
}

test_with_redis_cli "redis-cli --bigkeys scans the keyspace" {
    set server [start_server]
    cli $server SET mykey hello
    assert_match "*Biggest string found*mykey*5 bytes*" [exec redis-cli -p [lindex $server 0] --bigkeys]
    stop_server $server
}

test "MONITOR shows commands" {
    set server [start_server]
    set monitor [send $server MONITOR]
    assert_equal OK [read_reply $monitor]
    cli $server SET mykey hello
    assert_match {*"SET" "mykey" "hello"*} [read_reply $monitor]
    close $monitor
    stop_server $server
}

test "CONFIG SET loglevel debug logs new connections" {
    set server [start_server]
    cli $server CONFIG SET loglevel debug
    cli $server PING
    set log [exec cat [lindex $server 2]/log]
    assert_match "*INFO  aikv: Starting AiKv server on 127.0.0.1:*" $log
    assert_match "*DEBUG aikv*: New connection from 127.0.0.1:*" $log
    stop_server $server
}
