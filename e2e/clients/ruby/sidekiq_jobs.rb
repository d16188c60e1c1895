# Runs jobs on a Sidekiq process until stdin is closed. See ../README.md for arguments and output.

require "sidekiq"
require "sidekiq/api"
require "timeout"

Redis.silence_deprecations = true

RUN = (ENV["KV_RUN"] ||= Process.pid.to_s) # the worker inherits it
QUEUES = %w[mail reports].freeze
SCHEDULED_EVERY = 50
ANSWER_WITHIN = 3
LAST_ANSWER_WITHIN = 20

addresses, master, password = ENV.fetch("KV_CLIENT", ARGV.join(" ")).split(" ")
places = addresses.split(",").map { |address| address.split(":") }.map { |host, port| { host: host, port: port.to_i } }
where = master ? { url: "redis://#{master}", sentinels: places, role: :master } : places.first
([where] + places).each { |place| place[:password] = password } if password

Sidekiq.configure_client { |config| config.redis = where }
Sidekiq.configure_server do |config|
  config.redis = where
  config.options[:average_scheduled_poll_interval] = 1
  config.logger.level = Logger::WARN
end

# Stores its argument.
class Answer
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.set("answer:#{RUN}:#{number}", number) }
  end
end

def answered?(number)
  Sidekiq.redis { |redis| redis.get("answer:#{RUN}:#{number}") } == number.to_s
end

def await_answer(number, within)
  last = Time.now + within
  until answered?(number)
    raise Timeout::Error, "no answer" if Time.now > last

    sleep 0.002
  end
end

# Scheduled jobs finish later, because Sidekiq polls for them every few seconds.
def ask(number)
  queue = Answer.set(queue: QUEUES[number % QUEUES.size])
  return queue.perform_in(0.5, number) if (number % SCHEDULED_EVERY).zero?

  queue.perform_async(number)
  await_answer(number, ANSWER_WITHIN)
  raise Timeout::Error, "no heartbeat" if Sidekiq::ProcessSet.new.none?
end

def run
  ended = false
  Thread.new { $stdin.read; ended = true }
  queues = QUEUES.flat_map { |queue| ["--queue", queue] }
  worker = spawn({ "KV_CLIENT" => ARGV.join(" ") }, "sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", "2", *queues, out: :err)
  acknowledged = []
  (1..).each do |number|
    break if ended

    ask(number)
    acknowledged << number
    puts "ok #{number}"
  rescue StandardError => e # continue, as a real application would
    puts "#{e.is_a?(Timeout::Error) ? "late" : "error"} #{number} #{e.class}: #{e.message}"
  ensure
    sleep 0.005
  end
  acknowledged.each do |number|
    await_answer(number, LAST_ANSWER_WITHIN)
  rescue StandardError => e
    puts "lost #{number} #{e.message}"
  end
  Process.kill("TERM", worker)
  Process.wait(worker)
end

$stdout.sync = true
run if $PROGRAM_NAME == __FILE__
