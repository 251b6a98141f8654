# Jobs of Ruby libraries. tests/compatibility/redis/libraries runs them.

require "active_support/all"
require "rack"
require "rack/attack"
require "rack/attack/version"
require "redis"

$stdout.sync = true
$failures = 0

def job(name)
  yield
  puts "#{name}: ok"
rescue StandardError => e
  warn e.full_message
  puts "#{name}: FAILED"
  $failures += 1
end

def equal(actual, expected)
  raise "expected #{expected.inspect}, got #{actual.inspect}" unless actual == expected
end

# Calls the block ten times in each of six threads. Returns the results.
def concurrently(&block)
  Array.new(6) { Thread.new { Array.new(10, &block) } }.flat_map(&:value)
end

# By default, the store treats an error as a cache miss.
def new_cache
  ActiveSupport::Cache::RedisCacheStore.new(
    url: "redis://127.0.0.1:#{ENV.fetch('REDIS_PORT')}/4", error_handler: ->(exception:, **) { raise exception }
  )
end

job "ActiveSupport #{ActiveSupport.version}, RedisCacheStore" do
  cache = new_cache
  cache.write_multi({ "a" => [1], "b" => "two" })
  equal cache.read_multi("a", "b", "c"), { "a" => [1], "b" => "two" }
  equal cache.fetch("a") { "computed" }, [1]
  equal concurrently { new_cache.increment("hits", 1, expires_in: 1.hour) }.sort, (1..60).to_a
  equal concurrently { new_cache.write("once", 1, unless_exist: true) }.count(&:itself), 1
  started = Time.now
  cache.write("short", 1, expires_in: 1)
  sleep 0.02 while cache.exist?("short") && Time.now < started + 20
  equal (0.99...20).cover?(Time.now - started), true
  cache.delete_matched("a*")
  equal cache.read_multi("a", "b"), { "b" => "two" }
  cache.clear
  equal cache.read("b"), nil
end

job "rack-attack #{Rack::Attack::VERSION}, throttle" do
  Rack::Attack.cache.store = new_cache
  Rack::Attack.throttle("all", limit: 25, period: 365.days) { "ann" }
  app = Rack::Attack.new(->(_) { [200, {}, []] })
  equal concurrently { Rack::MockRequest.new(app).get("/").status }.tally, { 200 => 25, 429 => 35 }
end

exit $failures
