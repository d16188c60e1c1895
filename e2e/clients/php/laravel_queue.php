<?php
// Runs jobs on a Laravel queue worker until stdin is closed. See ../README.md for arguments and output.

declare(strict_types=1);

require __DIR__ . '/app.php';

use Illuminate\Bus\Queueable;
use Illuminate\Contracts\Queue\ShouldQueue;
use Illuminate\Queue\InteractsWithQueue;
use Illuminate\Support\Facades\Artisan as Console;
use Illuminate\Support\Facades\Queue;
use Illuminate\Support\Facades\Redis as Database;

final class Answer implements ShouldQueue
{
    use InteractsWithQueue;
    use Queueable;

    public int $tries = 10;

    public function __construct(public int $number)
    {
    }

    public function handle(): void
    {
        if ($this->number % 10 === 5 && $this->attempts() === 1) {
            $this->release();
        } else {
            Database::set("answer:$this->number", $this->number);
        }
    }
}

if (($argv[4] ?? '') === 'work') {
    exit(Console::call('queue:work', ['--queue' => 'mail,default', '--sleep' => 0.05]));
}

$start = fn () => proc_open([PHP_BINARY, ...$argv, 'work'], [['file', '/dev/null', 'r'], STDERR, STDERR], $pipes);
$worker = $start();
$taken = [];
rounds(function (int $number) use (&$taken, &$worker, $start): void {
    if (!proc_get_status($worker)['running']) {
        $worker = $start(); // as its supervisor would
        throw new RuntimeException('the worker ended');
    }
    $queue = $number % 2 ? 'mail' : 'default';
    match ($number % 10) {
        0 => Queue::laterOn($queue, 1, new Answer($number)),
        3 => Queue::bulk([new Answer($number), new Answer(0)], '', $queue),
        default => Queue::pushOn($queue, new Answer($number)),
    };
    $taken[] = $number;
    for ($deadline = microtime(true) + ANSWER_WITHIN; Database::get("answer:$number") === null; usleep(20_000)) {
        if (microtime(true) > $deadline) {
            throw new Late('no answer');
        }
    }
});
proc_terminate($worker, SIGKILL);
proc_close($worker);

$waiting = [];
foreach (['queues:mail', 'queues:default'] as $key) {
    foreach ([...Database::lrange($key, 0, -1), ...Database::zrange("$key:delayed", 0, -1), ...Database::zrange("$key:reserved", 0, -1)] as $job) {
        $waiting[] = unserialize(json_decode($job)->data->command)->number;
    }
}
foreach ($taken as $number) {
    if (Database::get("answer:$number") !== "$number" && !in_array($number, $waiting, true)) {
        echo "lost $number\n";
    }
}
