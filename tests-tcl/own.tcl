# Harness for AiKv's own Tcl tests. It starts servers on free ports, has a small client and provides
# `test name body`.
# Called by tests-tcl/run with the path of the binary. A test fails when its body raises an error.

set aikv [lindex $argv 0]
set here [file dirname [file normalize [info script]]]
set passed 0
set failed 0
set work [exec mktemp -d]
# The servers read config.toml from the current directory, and the tests expect the shipped one.
file copy $here/../config.toml $work
cd $work

proc test {name body} {
    if {[catch {uplevel 1 $body} message]} {
        puts "\[err\]: $name\n    $message"
        incr ::failed
    } else {
        puts "\[ok\]: $name"
        incr ::passed
    }
}

proc test_with_redis_cli {name body} {
    if {[auto_execok redis-cli] eq ""} {
        puts "\[skip\]: $name (install redis-tools)"
    } else {
        uplevel 1 [list test $name $body]
    }
}

proc assert {condition} {
    if {![uplevel 1 [list expr $condition]]} { error "assertion failed: [uplevel 1 [list subst $condition]]" }
}

proc assert_equal {expected got} {
    if {$expected ne $got} { error "expected '$expected', got '$got'" }
}

proc assert_match {pattern got} {
    if {![string match $pattern $got]} { error "expected a match of '$pattern', got '$got'" }
}

proc free_port {} {
    set socket [socket -server {apply {{args} {}}} -myaddr 127.0.0.1 0]
    set port [lindex [fconfigure $socket -sockname] 2]
    close $socket
    return $port
}

# Starts a server with the given options in a new temporary directory. Returns {port pid dir}.
proc start_server {args} {
    set port [free_port]
    set dir [exec mktemp -d -p $::work]
    set pid [exec $::aikv --port $port --dir $dir {*}$args > $dir/log 2>@1 &]
    for {set i 0} {$i < 2400} {incr i} {
        if {![catch {cli $port PING} reply] && $reply eq "PONG"} { return [list $port $pid $dir] }
        after 25
    }
    error "the server did not start: [exec cat $dir/log]"
}

proc stop_server {server} {
    lassign $server port pid dir
    catch {exec kill $pid}
    for {set i 0} {$i < 2400} {incr i} {
        if {[catch {exec kill -0 $pid}]} { return }
        after 25
    }
    error "the server did not stop"
}

# Sends a command on a new connection, and returns that connection.
proc send {server args} {
    set socket [socket 127.0.0.1 [lindex $server 0]]
    fconfigure $socket -translation binary
    puts -nonewline $socket "*[llength $args]\r\n"
    foreach arg $args { puts -nonewline $socket "\$[string length $arg]\r\n$arg\r\n" }
    flush $socket
    return $socket
}

# Reads a RESP2 reply as text, with one line for each element of an array.
proc read_reply {socket} {
    if {[gets $socket line] < 0} { error "the server closed the connection" }
    set rest [string range $line 1 end-1]
    switch -- [string index $line 0] {
        {$} {
            if {$rest < 0} { return "" }
            return [string range [read $socket [expr {$rest + 2}]] 0 end-2]
        }
        "*" {
            set elements {}
            for {set i 0} {$i < $rest} {incr i} { lappend elements [read_reply $socket] }
            return [join $elements "\n"]
        }
        default { return $rest }
    }
}

# Runs one command and returns its reply.
proc cli {server args} {
    set socket [send $server {*}$args]
    try { return [read_reply $socket] } finally { close $socket }
}

# Runs a program that may fail. Returns {status output}, with standard error included in the output.
proc run {args} {
    set status [catch {exec {*}$args 2>@1} output options]
    return [list $status $output]
}

foreach file [lsort [glob $here/own/*.tcl]] {
    puts "== [file rootname [file tail $file]]"
    if {[catch {source $file} message]} {
        puts "\[err\]: [file tail $file]: $::errorInfo"
        incr failed
    }
}
exec rm -rf $work
puts "$passed passed, $failed failed"
exit [expr {$failed > 0}]
