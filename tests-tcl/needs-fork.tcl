
# tests-tcl/run appends this file to the support code of the Redis suite. A test that signals the child process,
# counts forks or reads the copy-on-write size needs a child process, so it runs with `snapshot-method fork`.

proc set_snapshot_method {method} {
    set ::env(AIKV_SNAPSHOT_METHOD) $method
    foreach server $::servers {
        # The server may be stopped or require a password.
        catch {
            set client [redis [dict get $server host] [dict get $server port] 0 $::tls]
            catch {$client config set snapshot-method $method}
            $client close
        }
    }
}

rename test test_with_any_method
proc test {name code args} {
    set method thread
    if {[info exists ::env(AIKV_SNAPSHOT_METHOD)]} { set method $::env(AIKV_SNAPSHOT_METHOD) }
    if {$method eq "fork" || ![regexp {get_child_pid|total_forks|current_cow_size} $code]} {
        tailcall test_with_any_method $name $code {*}$args
    }
    set_snapshot_method fork
    try {
        uplevel 1 [list test_with_any_method $name $code {*}$args]
    } finally {
        set_snapshot_method $method
    }
}
