# What scripts/suites/valkey changes in the harness of Sentinel's tests. No assertion is changed.

fconfigure stdout -buffering line

# Results have the form of the other tests, and a failed test does not end its file.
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
