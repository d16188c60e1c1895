# Overrides that scripts/suites/valkey applies to Valkey's test harness. No assertion is changed.

# The processes that tests have frozen, each with the name of its test.
set ::frozen {}
rename pause_process pause_unchanged
proc pause_process {pid} {
    dict set ::frozen $pid $::cur_test
    pause_unchanged $pid
}

# Cleans up and reconnects the client after a failed test, so that the next test inherits no frozen
# process, pending request, transaction, pause or tracking state.
proc recover {} {
    dict for {pid test} $::frozen {
        if {$test eq $::cur_test} {catch {resume_process $pid}}
    }
    if {[catch {srv client} old]} return
    if {![catch {process_is_paused [srv pid]} is_frozen] && $is_frozen} return
    if {[catch {valkey [srv host] [srv port] 0 $::tls} new]} return
    # Tests store the client handle in variables, so attach the new socket to the old handle.
    regexp {\d+$} $old id
    regexp {\d+$} $new spare
    lassign [list $::valkey::fd($id) $::valkey::fd($spare)] ::valkey::fd($spare) ::valkey::fd($id)
    catch {$new close}
    foreach {option value} {readraw 0 deferred 0} {catch {$old $option $value}}
    set ::valkey::testing_resp3($id) 0
    set config [srv config]
    if {[dict exists $config requirepass]} {catch {$old auth [dict get $config requirepass]}}
    if {!$::singledb} {catch {$old select 9}}
    catch {$old client unpause}
    catch {$old debug set-active-expire 1}
    if {[llength $::servers] == 1 && ![dict exists $config replicaof]} {catch {$old replicaof no one}}
}

rename send_data_packet send_unchanged
proc send_data_packet {fd status data {elapsed 0}} {
    send_unchanged $fd $status $data $elapsed
    if {$status eq "err" && [string first "$::cur_test\n" $data] == 0} recover
}

# Runs the tests for one server. An error inside a test fails that test. An error outside a test
# aborts this server's tests, but not the whole file.
proc guarded {code} {
    if {[catch {uplevel 1 $code} result details] != 1 || [string match skipped:* $result]} {
        return -options [dict incr details -level] $result
    }
    if {$::cur_test ne ""} {error "assertion:[regsub ^assertion: $result {}]" $::errorInfo}
    send_unchanged $::test_server_fd err "outside of a test: $result"
}

# A server that fails to start is handled the same way.
rename start_server start_unchanged
proc start_server {options {code undefined}} {
    lassign [list $::tags $::singledb] tags singledb
    if {$code ne "undefined"} {set code [list guarded $code]}
    if {[catch {uplevel 1 [list start_unchanged $options $code]} result details] == 1} {
        lassign [list $tags $singledb] ::tags ::singledb
        if {$::cur_test eq "" && $code ne "undefined"} {return [send_unchanged $::test_server_fd err "outside of a test: $result"]}
    }
    return -options [dict incr details -level] $result
}

# Fail a test whose server does not start. Valkey's harness would skip its body and count it as
# passed.
rename start_server_error report_unchanged
proc start_server_error {executable config_file error} {
    if {$::cur_test ne ""} {error "assertion:the server did not start: $error"}
    report_unchanged $executable $config_file $error
}

# Stop waiting for a server that exited during startup.
rename wait_server_started wait_unchanged
proc wait_server_started {executable config_file stdout stderr pid} {
    while {1} {
        set is_alive [is_alive $pid]
        if {[regexp -- " PID: $pid.*Server initialized|Failed listening on port" [exec cat $stdout]]} break
        if {!$is_alive} {error "assertion:the server did not start: [exec cat $stderr]"}
        after 20
    }
    wait_unchanged $executable $config_file $stdout $stderr $pid
}

# Close a hung test's connections, so that it fails and the next test runs. If that does not help,
# abort the file.
set ::interrupted 0
rename test_server_cron cron_unchanged
proc test_server_cron {} {
    if {[clock seconds] - $::last_progress >= $::timeout && $::interrupted != $::last_progress} {
        set servers [lmap {pid log} [array get ::server_logs] {list -s [file dirname $log]/socket}]
        if {$::external} {set servers [list [list -h $::host -p $::port]]}
        foreach server $servers {
            foreach type {normal pubsub} {catch {exec timeout 5 $::VALKEY_CLI_BIN {*}$server client kill type $type}}
        }
        set ::interrupted [set ::last_progress [clock seconds]]
    }
    cron_unchanged
}

# The rest is for kv-node only.
if {![info exists ::env(SUITE_SUBJECT)] || $::env(SUITE_SUBJECT) ne "node"} return

# The tests expect a cluster to go down with one of its masters, which kv-node does only on request.
rename create_server_config_file create_unchanged
proc create_server_config_file {filename config config_lines} {
    if {[dict exists $config cluster-enabled]} {dict set config kv-cluster-strict yes}
    create_unchanged $filename $config $config_lines
}

# These DEBUG subcommands tune structures that kv-node does not have, and affect no replies. The
# harness stubs them, and the report counts the tests that used them.
set ::tunings {quicklist-packed-threshold dict-resizing hashtable-can-abort-shrink replybuffer client-enforce-reply-list}
rename ::valkey::__dispatch__raw__ ::valkey::dispatch_unchanged
proc ::valkey::__dispatch__raw__ {id method argv} {
    if {[string equal -nocase $method debug] && [string tolower [lindex $argv 0]] in $::tunings && !$::valkey::deferred($id)} {
        send_unchanged $::test_server_fd tuned $::cur_test
        return OK
    }
    tailcall ::valkey::dispatch_unchanged $id $method $argv
}
