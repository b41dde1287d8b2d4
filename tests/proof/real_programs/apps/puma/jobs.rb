# `records.py` of the test describes the keys in Redis.
require "json"
require "sidekiq"

$stdout.sync = true
Redis.silence_deprecations = true if defined?(Redis.silence_deprecations)
APP_VERSION = File.read("version.txt")
ALLOC = ENV.fetch("MILL_ALLOC")

def key_exists?(key)
  Sidekiq.redis { |redis| redis.get(key) }
end

class RecordedJob
  include Sidekiq::Worker

  def perform(job)
    record("start", job)
    sleep 0.2 while key_exists?("hold:#{ALLOC}")
    sleep 3
    record("end", job)
  end

  def record(kind, job)
    Sidekiq.redis { |redis| redis.rpush("records", [kind, job, APP_VERSION, ALLOC, Time.now.to_f].to_json) }
  end
end
