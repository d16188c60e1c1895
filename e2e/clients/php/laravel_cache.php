<?php
// Uses Laravel's cache, which is in database 1, until stdin is closed. See ../README.md for arguments and output.

declare(strict_types=1);

require __DIR__ . '/app.php';

use Illuminate\Support\Facades\Artisan as Console;
use Illuminate\Support\Facades\Cache;
use Illuminate\Support\Facades\Redis as Database;

/** @var list<int> $cached the numbers whose pages were cached since the cache was last cleared */
$cached = [];

/** Reports which pages the cache has lost, and clears it. */
$clear = function () use (&$cached): void {
    [$numbers, $cached] = [$cached, []];
    foreach ($numbers as $number) {
        if (Cache::get("page:$number") !== "text $number") {
            echo "lost $number the page\n";
        }
    }
    expect(Console::call('cache:clear'), 0);
    expect(array_filter($numbers, fn (int $number): bool => Cache::has("page:$number")), []);
};

$done = rounds(function (int $number) use (&$cached, $clear): void {
    expect(Database::set("session:$number", "user $number"), true);
    $pages = ["page:$number" => "text $number", "title:$number" => 'title', "footer:$number" => 'footer'];
    expect(Cache::lock("editor:$number", 60)->get(fn (): bool => Cache::putMany($pages, 3600)), true);
    expect(Cache::many(array_keys($pages)), $pages);
    $cached[] = $number;
    expect(Cache::add("page:$number", 'other', 60), false);
    expect(Cache::increment("visits:$number"), 1);

    Cache::tags(['people', 'authors'])->put("author:$number", 'name', 60);
    expect(Cache::tags(['people', 'authors'])->get("author:$number"), 'name');
    Cache::tags('authors')->flush();
    expect(Cache::tags(['people', 'authors'])->get("author:$number"), null);

    if (($number & ($number - 1)) === 0) { // at growing intervals, because this restarts slot migrations
        $clear();
    }
});
$clear();
foreach ($done as $number) {
    if (Database::get("session:$number") !== "user $number") {
        echo "lost $number the session in database 0\n";
    }
}
