# Reads what Valkey's tests printed, for scripts/suites/valkey.
#
#   report.tcl skipped FILE          prints the tests of FILE that must not run, as --skipfile takes them
#   report.tcl measure RESULTS       writes Valkey's own results into valkey.tsv
#   report.tcl tables RESULTS DOCS   prints the tables; writes them between the markers of DOCS, unless that is empty

set here [file dirname [file normalize [info script]]]
set modes {external spawned}
set not_run "(did not run)"
set no_reason "**No reason is recorded.**"

proc slurp {path} {
    set channel [open $path]
    fconfigure $channel -encoding utf-8
    try {read $channel} finally {close $channel}
}

proc spit {path text} {
    set channel [open $path w]
    fconfigure $channel -encoding utf-8
    try {puts -nonewline $channel $text} finally {close $channel}
}

# The rows of a data file beside this script, each as a list of its columns.
proc rows {name} {
    lmap line [split [slurp $::here/$name] \n] {
        if {$line eq "" || [string index $line 0] eq "#"} continue
        split $line \t
    }
}

# The names of the tests in an output that have passed, have failed and have sent a tuning, and whether the file came to its end.
proc outcome {path} {
    set found {passed {} failed {} tuned {} ended 0}
    foreach line [split [slurp $path] \n] {
        # A test may show its progress without a line break.
        regsub {^W[W.][\w. ]*(?=\[)} $line {} line
        if {[regexp {^\[ok\]: (.*) \(\d+ ms\)$} $line -> name]} {
            dict lappend found passed $name
        } elseif {[regexp {^\[(?:err|skip)\]: (.*) in tests/\S+\.tcl} $line -> name] || [regexp {^\[skip\]: (.*)} $line -> name]} {
            dict lappend found failed $name
        } elseif {[regexp {^\[tuned\]: (.*) in tests/} $line -> name]} {
            dict lappend found tuned $name
        } elseif {[regexp {^\[\d+/\d+ done\]} $line]} {
            dict set found ended 1
        }
    }
    return $found
}

# The outcomes of a mode, by file.
proc outcomes {results mode} {
    set all {}
    foreach path [glob -nocomplain -directory $results/$mode *] {
        if {[file extension $path] ne ".part"} {dict set all [string map {_ /} [file tail $path]] [outcome $path]}
    }
    return $all
}

# What Valkey does, by mode and file: the number of tests that it passes, whether it came to the end, and the tests that it fails.
proc peer {} {
    set all {external {} spawned {}}
    foreach row [rows valkey.tsv] {
        set failed [lassign $row mode file passed ended]
        dict set all $mode $file [list $passed $ended $failed]
    }
    return $all
}

proc measure {results} {
    set peer [peer]
    set text "# What Valkey passes of its own tests, as `scripts/suites/valkey --measure` found it.\n"
    append text "# Columns: mode, file, tests passed, whether the file came to its end, and the name of each test that failed.\n"
    foreach mode $::modes {
        dict for {file found} [outcomes $results $mode] {
            # A test that runs several times under one name still counts if one run has passed.
            set failed [lmap name [lsort -unique [dict get $found failed]] {
                if {$name in [dict get $found passed]} continue
                string map {\t " "} $name
            }]
            dict set peer $mode $file [list [llength [dict get $found passed]] [dict get $found ended] $failed]
        }
        foreach file [lsort [dict keys [dict get $peer $mode]]] {
            lassign [dict get $peer $mode $file] passed ended failed
            append text [join [list $mode $file $passed $ended {*}$failed] \t] \n
        }
    }
    spit $::here/valkey.tsv $text
}

proc skipped {file} {
    foreach row [rows reasons.tsv] {
        lassign $row files names reason skip
        if {$skip eq "skip" && [string match $files $file]} {
            puts "/^[string map {\\* .* \\? .} [regsub -all {[^\w ]} $names {\\&}]]\$"
        }
    }
}

proc reason {file name} {
    foreach row $::reasons {
        lassign $row files names reason
        if {[string match $files $file] && ($names eq $name || [string match $names $name])} {return $reason}
    }
    return $::no_reason
}

# The figures of one file. Tests that Valkey fails are left out. Each other test that has not passed has failed, whether it ran or not.
proc judge {found peer} {
    lassign $peer total ended excused
    foreach kind {passed failed} {
        set $kind [lmap name [dict get $found $kind] {
            if {$name in $excused} continue
            set name
        }]
    }
    set ran [expr {[llength $passed] + [llength $failed]}]
    if {$total > $ran} {lappend failed {*}[lrepeat [expr {$total - $ran}] $::not_run]}
    set tuned [lmap name $passed {
        if {$name ni [dict get $found tuned]} continue
        set name
    }]
    dict create passed [llength $passed] total [expr {max($total, $ran)}] failed $failed tuned [llength $tuned] measured $ended
}

# The figures of all files, by file and mode. A file that Valkey has and that was not run here has failed.
proc figures {results} {
    set all {}
    dict for {mode peer} [peer] {
        set outcomes [outcomes $results $mode]
        foreach file [dict keys [dict merge $peer $outcomes]] {
            set found [expr {[dict exists $outcomes $file] ? [dict get $outcomes $file] : "passed {} failed {} tuned {}"}]
            set judged [judge $found [expr {[dict exists $peer $file] ? [dict get $peer $file] : "0 0 {}"}]]
            if {[dict get $judged total] > 0} {dict set all $file $mode $judged}
        }
    }
    lsort -stride 2 $all
}

proc sum {figures mode field} {
    tcl::mathop::+ {*}[lmap modes [dict values $figures] {
        if {![dict exists $modes $mode]} continue
        dict get $modes $mode $field
    }]
}

# The percentage is rounded down.
proc share {passed total} {
    format "%d of %d (%.1f %%)" $passed $total [expr {1000 * $passed / $total / 10.0}]
}

# The totals, and a row for each file with a test that has not passed. A mode in which no file runs has no column.
proc file_table {figures} {
    set modes [lmap mode $::modes {
        if {[sum $figures $mode total] == 0} continue
        set mode
    }]
    set text "| file | [join $modes { | }] |\n|---|[string repeat ---| [llength $modes]]\n"
    set totals [lmap mode $modes {share [sum $figures $mode passed] [sum $figures $mode total]}]
    append text "| **all** | [join $totals { | }] |\n"
    set whole {}
    dict for {file judged} $figures {
        set complete 1
        set cells [lmap mode $modes {
            if {[dict exists $judged $mode]} {
                dict with judged $mode {}
                if {$passed < $total || !$measured} {set complete 0}
                string cat "$passed of $total" [expr {$measured ? "" : " ?"}]
            }
        }]
        if {$complete} {lappend whole $file} else {append text "| $file | [join $cells { | }] |\n"}
    }
    append text "\nThese files pass completely: [join $whole {, }].\n"
    set tuned [lmap mode $modes {sum $figures $mode tuned}]
    if {[tcl::mathop::+ {*}$tuned] > 0} {append text "\nOf the passed tests, [join $tuned { and }] sent a `DEBUG` that the harness answered.\n"}
    if {[string first " ? |" $text] >= 0} {
        append text "\nWith `?`, Valkey's own run of the file is missing or did not end, so the file may have more tests.\n"
    }
    return $text
}

# Tests without a reason are also named on standard error.
proc reason_table {figures} {
    set counts {}
    set places {}
    dict for {file modes} $figures {
        dict for {mode judged} $modes {
            foreach name [dict get $judged failed] {
                set reason [reason $file $name]
                if {$reason eq $::no_reason && $name eq $::not_run} {set reason "They did not run: their file broke off, or was not run."}
                if {$reason eq $::no_reason} {puts stderr "no reason: $mode\t$file\t$name"}
                dict incr counts [list $reason $mode]
                dict set places $reason [file tail $file] {}
            }
        }
    }
    set rows [lmap reason [dict keys $places] {
        set cells [lmap mode $::modes {expr {[dict exists $counts [list $reason $mode]] ? [dict get $counts [list $reason $mode]] : 0}}]
        set files [dict keys [dict get $places $reason]]
        if {[llength $files] > 4} {set files [list "[llength $files] files"]}
        list {*}$cells [join $files ", "] [string map {| \\|} $reason]
    }]
    set text "| external | spawned | files | reason |\n|---|---|---|---|\n"
    foreach row [lsort -integer -decreasing -index 1 $rows] {append text "| [join $row { | }] |\n"}
    return $text
}

proc tables {results docs} {
    set ::reasons [rows reasons.tsv]
    set figures [figures $results]
    set cluster [dict filter $figures key unit/cluster/*]
    set sentinel [dict filter $figures key sentinel/*]
    set text "## One server\n\n[file_table [dict remove $figures {*}[dict keys $cluster] {*}[dict keys $sentinel]]]"
    if {[dict size $cluster]} {
        append text "\n## Cluster without an operator\n\nThese tests run nodes \[without an operator\](../features/unmanaged.md), with `kv-cluster-strict yes`."
        append text " They say little about a KvCluster.\n\n" [file_table $cluster]
    }
    if {[dict size $sentinel]} {
        append text "\n## Sentinel\n\nThe Sentinels in these tests are Valkey's, and only the servers that they watch are `kv-node`."
        append text " They do not test the nodes' own \[Sentinel port\](../features/sentinel.md).\n\n" [file_table $sentinel]
    }
    append text "\n## Why tests fail\n\n" [reason_table $figures]
    puts -nonewline $text
    if {$docs eq ""} return
    lassign {"<!-- valkey-suite: begin -->\n" "<!-- valkey-suite: end -->"} begin end
    set page [slurp $docs]
    lassign [list [string first $begin $page] [string first $end $page]] from to
    if {$from < 0 || $to < $from} {error "$docs needs the lines [string trim $begin] and $end"}
    spit $docs [string cat [string range $page 0 $from-1] $begin $text [string range $page $to end]]
}

{*}$argv
