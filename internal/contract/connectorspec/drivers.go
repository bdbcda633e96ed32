package connectorspec

import (
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
)

// A program has a connector's Kind only if it links that driver. These tables let every program recognize the URLs and
// messages of the connectors that Millrace ships, so that it doesn't mistake them for files or for errors.
var (
	driversByScheme = map[string]drivers.Name{"kafka": drivers.Kafka, "postgres": drivers.Postgres, "postgresql": drivers.Postgres}
	driversByField  = map[protoreflect.Name]drivers.Name{"kafka": drivers.Kafka, "postgres": drivers.Postgres, "webhook": drivers.Webhook}
)

// DriverForURL returns the driver whose connector has a URL's scheme. It returns "" for a path, and for the URL of a
// file, a bucket or a lake table.
func DriverForURL(url string) drivers.Name {
	scheme, _, isURL := strings.Cut(url, "://")
	if !isURL {
		return ""
	}
	return driversByScheme[scheme]
}

// DriverForSource returns the driver of a source's kind, or "" for files and lake tables.
func DriverForSource(src *pb.Source) drivers.Name {
	if len(src.GetFiles()) == 1 {
		return DriverForURL(src.GetFiles()[0])
	}
	return driversByField[SourceFieldName(src)]
}

// DriverForSink returns the driver of a sink's kind, or "" for files, lake tables and a result that goes to the client.
func DriverForSink(to *pb.Sink) drivers.Name { return driversByField[SinkFieldName(to)] }
