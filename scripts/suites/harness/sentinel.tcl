# Overrides that scripts/suites/valkey applies to the Sentinel test harness. No assertion is
# changed.

fconfigure stdout -buffering line

# Print results in the same format as the other tests, and continue after a failure.
proc test {name code} {
    set since [clock milliseconds]
    if {[catch {uplevel 1 $code} result] == 1} {
        incr ::failed
        puts "\n\[err\]: $name in $::cur_test_file\n[regsub ^assertion: $result {}]"
    } else {
        puts "\n\[ok\]: $name ([expr {[clock milliseconds] - $since}] ms)"
    }
}

rename run_tests run_unchanged
proc run_tests {} {
    run_unchanged
    puts "\[1/1 done\]"
}
