# A command that reads or rewrites a whole tiered value can exceed the default on a busy host.
maxWait: 120s
