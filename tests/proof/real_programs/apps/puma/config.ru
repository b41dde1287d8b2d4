require "uri"
require "./jobs"

has_fault = ->(fault) { key_exists?("fault:#{APP_VERSION}:#{fault}") }
if has_fault.call("start")
  sleep 10
  abort "this version cannot start"
end

app = lambda do |env|
  body = ["#{APP_VERSION} #{ALLOC}"]
  return [200, {}, body] if env["PATH_INFO"] == "/up"
  return [500, {}, body] if has_fault.call("requests")

  query = URI.decode_www_form(env["QUERY_STRING"]).to_h
  RecordedJob.perform_async(query["job"]) unless query["job"].empty?
  sleep query["seconds"].to_i
  [200, {}, body]
end
run app
