// Package connector defines the contract between the engine and the systems that jobs read and write, and finds the
// connector for a source or a sink. The connectors themselves are the folders below internal/engine/connectors.
//
// # A source
//
// One worker plans a job. It opens the job's Source and requests a Listing: the fragments to read, and what is known of
// their format. A PushdownSource then receives the query's conditions, and may omit fragments or rows. The coordinator
// cuts the fragments into splits, which any worker can read. Package source reads the splits of files, and
// Connector.ReadRecords or Connector.FetchMessages reads all others.
//
// The invariants, which package connectortest checks:
//
//   - The splits of a listing have each record once, however the fragments are cut, and however often a split is read.
//     If the input has changed, a read may fail with processor.InputMissing instead. A source that can promise neither
//     is Traits.IsNonRepeatable.
//   - A filter may return more rows than the query wants, but never fewer.
//   - The listings of an incremental job's runs add up to one listing of everything. List changes nothing: the bookmark
//     stores Listing.NextPosition only together with the job's result.
//   - A split may come from a hostile worker. ReadRecords and FetchMessages open only what the job's own source names.
//
// # A sink
//
// Package sink defines the interfaces of sinks and their commit protocols. A connector's connectorspec.Kind declares
// which of them its sink supports.
package connector

import (
	"context"
	"io"
	"iter"
	"log/slog"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Connector is everything that the engine knows about one system.
type Connector struct {
	// Kind specifies the connector's URL schemes. A connector with neither schemes nor a ProtoFieldName works with
	// paths: it is called for every path, and returns nil for the paths that it doesn't handle.
	connectorspec.Kind
	// IsFallback marks the connector that receives the paths that no other connector handles.
	IsFallback bool

	// OpenSource returns the source that a job or one of its tables names. It reads no more than it needs to recognize
	// a path. It is nil for a connector that only writes.
	OpenSource func(context.Context, Env, *pb.Source) (Source, error)
	// ReadRecords returns the records of a split whose fragment has Private set. The records have the columns of the
	// listing.
	ReadRecords func(context.Context, Env, source.ReadRequest) processor.Records
	// FetchMessages returns the messages of a split whose fragment is a Partition.
	FetchMessages func(context.Context, Env, source.ReadRequest) iter.Seq2[processor.FetchedMessages, error]
	// BookmarkSectionName names the part of a bookmark that stores Listing.NextPosition. Stored bookmarks contain this
	// name, so it must never change.
	BookmarkSectionName string
	// CheckSelectionUnchanged fails if the input of an interrupted incremental job has changed, so that its finished
	// batches are out of date. The last argument reads the job's Listing.Selection. It is nil if the input can't
	// change.
	CheckSelectionUnchanged func(context.Context, Env, *workpb.JobContext, StateReader) error

	// NewSink returns a job's sink, without any I/O. It is nil for a connector that only reads.
	NewSink func(Env, *workpb.JobContext) sink.Sink
	// DetectTableFormat returns the format of the connector's table in an output folder, or the unspecified format if
	// there is none. It is nil unless the connector has tables that only their folder's content reveals.
	DetectTableFormat func(context.Context, Env, *pb.Sink) pb.Format
}

// Env is the environment in which a worker runs a connector. The zero value allows all files and addresses.
type Env struct {
	// Roots confine every access to a file or a bucket.
	Roots *dataroots.Roots
	// Network confines every connection, and supplies the passwords.
	Network *netpolicy.Rules
	// Uploads provides the source's files if the job's client has sent them. It may be nil.
	Uploads *uploads.JobFiles
	// Log receives the errors that a sink survives. It may be nil.
	Log *slog.Logger
	// DryRunOutput receives the requests that a sink prints instead of sending them. It is nil except in a dry run.
	DryRunOutput io.Writer
}

// ForSource returns the Env that a connector's OpenSource, ReadRecords, FetchMessages and CheckSelectionUnchanged
// receive. Its Network refuses the addresses that jobs may only write to.
func (e Env) ForSource() Env {
	e.Network = e.Network.ForJobInput()
	return e
}

// registry holds the connectors. The fallback is the last.
var registry []*Connector

// Register adds a connector. Call it only from an init function.
func Register(c *Connector) {
	c.IsWriteOnly = c.OpenSource == nil
	connectorspec.Register(&c.Kind)
	if c.IsFallback {
		registry = append(registry, c)
	} else {
		registry = slices.Insert(registry, 0, c)
	}
}

// All returns the registered connectors.
func All() []*Connector { return slices.Clone(registry) }

// connectorsForKind returns the connectors that may handle a source or a sink of the given kind, which is nil for a
// path.
func connectorsForKind(kind *connectorspec.Kind) []*Connector {
	return slices.DeleteFunc(All(), func(c *Connector) bool {
		if kind != nil {
			return kind != &c.Kind
		}
		takesPaths := len(c.Schemes) == 0 && c.ProtoFieldName == ""
		return !takesPaths
	})
}
