package export

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"time"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/sdk/resource"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
)

// spanFlushTimeout is how long an exiting process waits for its last spans to be sent.
const spanFlushTimeout = 2 * time.Second

// StartTraceExporter exports the process's spans over OTLP/gRPC, as configured by OpenTelemetry's
// environment variables (OTEL_EXPORTER_OTLP_ENDPOINT and others). Without an endpoint, tracing
// is off. Call flush before the process exits.
func StartTraceExporter(service, version string, log *slog.Logger) (flush func(), err error) {
	hasEndpoint := os.Getenv("OTEL_EXPORTER_OTLP_ENDPOINT") != "" || os.Getenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT") != ""
	isDisabled := os.Getenv("OTEL_SDK_DISABLED") == "true" || os.Getenv("OTEL_TRACES_EXPORTER") == "none"
	if !hasEndpoint || isDisabled {
		return func() {}, nil
	}

	exporter, err := otlptracegrpc.New(context.Background()) // connects lazily
	if err != nil {
		return nil, fmt.Errorf("send traces: %w", err)
	}
	process, err := resource.New(context.Background(), resource.WithTelemetrySDK(), resource.WithHost(),
		resource.WithAttributes(attribute.String("service.name", service), attribute.String("service.version", version)),
		resource.WithFromEnv())
	if err != nil {
		return nil, fmt.Errorf("describe this process for traces: %w", err)
	}

	otel.SetErrorHandler(otel.ErrorHandlerFunc(func(err error) { log.Warn("spans not exported", "error", err) }))
	provider := sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter), sdktrace.WithResource(process))
	otel.SetTracerProvider(provider)
	return func() {
		ctx, cancel := context.WithTimeout(context.Background(), spanFlushTimeout)
		defer cancel()
		if err := provider.Shutdown(ctx); err != nil {
			otel.Handle(err)
		}
	}, nil
}
