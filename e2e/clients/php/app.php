<?php
// A default Laravel application and the main loop shared by the Laravel clients. See ../README.md.

declare(strict_types=1);

require_once 'Illuminate/autoload.php';

use Illuminate\Config\Repository;
use Illuminate\Contracts\Console\Kernel as KernelContract;
use Illuminate\Contracts\Debug\ExceptionHandler;
use Illuminate\Foundation\Application;
use Illuminate\Foundation\Bootstrap;
use Illuminate\Foundation\Console\Kernel;
use Illuminate\Foundation\Exceptions\Handler;

const ANSWER_WITHIN = 3;

/** Artisan without the files of a project. */
final class Artisan extends Kernel
{
    protected $bootstrappers = [Bootstrap\RegisterFacades::class, Bootstrap\BootProviders::class];
}

function application(string $address, string $password): Application
{
    [$host, $port] = explode(':', $address);
    $server = ['host' => $host, 'port' => $port, 'password' => $password];
    $app = new Application(__DIR__);
    $app->instance('env', 'production');
    $app->instance('config', new Repository([
        'database' => ['redis' => [
            'client' => 'phpredis',
            'options' => ['prefix' => 'laravel_database_'],
            'default' => $server + ['database' => 0],
            'cache' => $server + ['database' => 1],
        ]],
        'cache' => [
            'default' => 'redis',
            'prefix' => 'laravel_cache',
            'stores' => ['redis' => ['driver' => 'redis', 'connection' => 'cache', 'lock_connection' => 'default']],
        ],
        'queue' => [
            'default' => 'redis',
            'connections' => ['redis' => ['driver' => 'redis', 'connection' => 'default', 'queue' => 'default', 'retry_after' => 90]],
            'failed' => ['driver' => 'null'],
        ],
        'logging' => ['default' => 'errorlog', 'channels' => ['errorlog' => ['driver' => 'errorlog']]],
    ]));
    $app->instance(Illuminate\Foundation\PackageManifest::class, new class {
        public function aliases(): array
        {
            return [];
        }
    });
    $app->singleton(KernelContract::class, Artisan::class);
    $app->singleton(ExceptionHandler::class, Handler::class);
    $app->register(Illuminate\Filesystem\FilesystemServiceProvider::class);
    $app->register(Illuminate\Redis\RedisServiceProvider::class);
    $app->register(Illuminate\Cache\CacheServiceProvider::class);
    $app->register(Illuminate\Bus\BusServiceProvider::class);
    $app->register(Illuminate\Queue\QueueServiceProvider::class);
    $artisan = $app->make(KernelContract::class);
    $artisan->bootstrap();
    $artisan->registerCommand(new Illuminate\Cache\Console\ClearCommand($app['cache'], $app['files']));
    $artisan->registerCommand(new Illuminate\Queue\Console\WorkCommand($app['queue.worker'], $app['cache.store']));
    return $app;
}

final class Late extends RuntimeException
{
}

function expect(mixed $found, mixed $wanted): void
{
    if ($found !== $wanted) {
        throw new UnexpectedValueException('found ' . json_encode($found) . ', not ' . json_encode($wanted));
    }
}

/**
 * Calls $use with 1, 2 and so on until stdin is closed.
 *
 * @param callable(int): void $use
 * @return list<int> the numbers for which it succeeded
 */
function rounds(callable $use): array
{
    stream_set_blocking(STDIN, false);
    $done = [];
    for ($number = 1; fread(STDIN, 1) !== false && !feof(STDIN); $number++) {
        try {
            $use($number);
            $done[] = $number;
            echo "ok $number\n";
        } catch (Exception $error) {
            echo $error instanceof Late ? 'late' : 'error', " $number {$error->getMessage()}\n";
            // Reconnect, as the next web request would.
            app('redis')->purge('default');
            app('redis')->purge('cache');
        }
        usleep(20_000);
    }
    return $done;
}

application($argv[1], $argv[3]);
