// The OpenTelemetry Collector's OTLP receiver, without the rest of the collector.
//
// Usage: otlp_receiver HOST:PORT MAX_BODY_BYTES. It prints "ready", and then one line of JSON for
// each log record, as the collector has decoded it.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"sync"
	"syscall"

	"go.opentelemetry.io/collector/component/componenttest"
	"go.opentelemetry.io/collector/confmap"
	"go.opentelemetry.io/collector/consumer"
	"go.opentelemetry.io/collector/pdata/plog"
	"go.opentelemetry.io/collector/receiver/otlpreceiver"
	"go.opentelemetry.io/collector/receiver/receivertest"
)

var outputLock sync.Mutex

func printRecords(_ context.Context, logs plog.Logs) error {
	outputLock.Lock()
	defer outputLock.Unlock()
	output := json.NewEncoder(os.Stdout)
	for _, resource := range logs.ResourceLogs().All() {
		for _, scope := range resource.ScopeLogs().All() {
			for _, record := range scope.LogRecords().All() {
				check(output.Encode(map[string]any{
					"resource":   resource.Resource().Attributes().AsRaw(),
					"attributes": record.Attributes().AsRaw(),
					"time_ns":    uint64(record.Timestamp()),
					"body":       record.Body().Str(),
				}))
			}
		}
	}
	return nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	maxBodyBytes, err := strconv.Atoi(os.Args[2])
	check(err)
	factory := otlpreceiver.NewFactory()
	config := factory.CreateDefaultConfig()
	http := map[string]any{"endpoint": os.Args[1], "max_request_body_size": maxBodyBytes}
	settings := map[string]any{"protocols": map[string]any{"http": http}}
	check(confmap.NewFromStringMap(settings).Unmarshal(config))
	printer, err := consumer.NewLogs(printRecords)
	check(err)
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	receiver, err := factory.CreateLogs(stopped, receivertest.NewNopSettings(factory.Type()), config, printer)
	check(err)
	check(receiver.Start(context.Background(), componenttest.NewNopHost()))
	fmt.Println("ready")
	<-stopped.Done()
	check(receiver.Shutdown(context.Background()))
}
