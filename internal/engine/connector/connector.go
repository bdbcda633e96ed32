// Package connector is the contract between the engine and the systems that jobs read and write. It finds the
// connector of a source or a sink, and names none itself. Each connector is a folder below internal/engine/connectors.
//
// # A source
//
// One worker plans a job. It opens the job's Source, and asks it for a Listing: the fragments to read, and what is
// known of their format. A Filterer then gets the query's conditions, and may leave out fragments or rows. The
// coordinator cuts the fragments into splits, and any worker reads these. Package source reads the splits of files, and
// Connector.Read or Connector.Fetch reads all others.
//
// The invariants, which package connectortest checks:
//
//   - The splits of a listing have each record once, however the fragments are cut, and however often a split is read.
//     If the input has changed, a read may fail with processor.InputMissing instead. A source that can promise neither is
//     Traits.ReadOnce.
//   - A filter may return more rows than the query wants, but never fewer.
//   - The listings of an incremental job's runs add up to one listing of everything. List changes nothing: the bookmark
//     stores Listing.Reached only together with the job's result.
//   - A split may come from a hostile worker. Read and Fetch open only what the job's own source names.
//
// # A sink
//
// Package sink has the interfaces and the protocols that commit. endpoint.Output says which of them a sink has.
package connector

import (
	"context"
	"io"
	"iter"
	"log/slog"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/engine/network"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/uploads"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Connector is everything that the engine knows about one system.
type Connector struct {
	// Kind has the connector's URL schemes. A connector without schemes and without a Field works with paths: it is
	// asked about every path, and returns nil for the paths that are not its own.
	endpoint.Kind
	// Fallback marks the connector that gets the paths which no other connector takes.
	Fallback bool

	// Open returns the source that a job or one of its tables names. It reads no more than it needs to recognize a
	// path. It is nil for a connector that only writes.
	Open func(context.Context, Env, *pb.Source) (Source, error)
	// Read returns the records of a split whose fragment has Private set. The records have the columns of the listing.
	Read func(context.Context, Env, source.Reading) processor.Records
	// Fetch returns the messages of a split whose fragment is a Partition.
	Fetch func(context.Context, Env, source.Reading) iter.Seq2[processor.Fetched, error]
	// BookmarkPart names the part of a bookmark that stores Listing.Reached. Stored bookmarks have it, so it must never
	// change.
	BookmarkPart string
	// CheckChosen fails if the input of an interrupted incremental job has changed, so that its finished batches are
	// out of date. The last argument reads the job's Listing.Chosen. It is nil if the input can't change.
	CheckChosen func(context.Context, Env, *workpb.JobContext, State) error

	// Sink returns a job's sink, without any I/O. It is nil for a connector that only reads.
	Sink func(Env, *workpb.JobContext) sink.Sink
	// Holds returns the format of the connector's table in an output folder, or the unspecified format if there is
	// none. It is nil unless the connector has tables that only their folder's content reveals.
	Holds func(context.Context, Env, *pb.Sink) pb.Format
}

// Env holds a worker's limits for a connector. The zero value allows all files and addresses.
type Env struct {
	// Roots confine every access to a file or a bucket.
	Roots *roots.Roots
	// Network confines every connection, and has the passwords.
	Network *network.Rules
	// Uploads has the source's files if the job's client has sent them. It may be nil.
	Uploads *uploads.Files
	// Log gets the errors that a sink survives. It may be nil.
	Log *slog.Logger
	// DryRun gets the requests that a sink prints instead of sending them. It is nil except in a dry run.
	DryRun io.Writer
}

// ForSource returns the Env that a connector's Open, Read, Fetch and CheckChosen receive. Its Network refuses the
// addresses that jobs may only write to.
func (e Env) ForSource() Env {
	e.Network = e.Network.ForSource()
	return e
}

// registered holds the connectors. The fallback is the last.
var registered []*Connector

// Register adds a connector. Call it only from an init function.
func Register(c *Connector) {
	c.WriteOnly = c.Open == nil
	endpoint.Register(&c.Kind)
	if c.Fallback {
		registered = append(registered, c)
	} else {
		registered = slices.Insert(registered, 0, c)
	}
}

// All returns the registered connectors.
func All() []*Connector { return slices.Clone(registered) }

// candidates returns the connectors to ask about a source or a sink of the given kind, which is nil for a path.
func candidates(kind *endpoint.Kind) []*Connector {
	return slices.DeleteFunc(All(), func(c *Connector) bool {
		takesPaths := len(c.Schemes) == 0 && c.Field == ""
		return kind != &c.Kind && (kind != nil || !takesPaths)
	})
}
