package connectorspec

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
)

// CommitMode says how a result reaches an output.
type CommitMode int

// The ways to commit.
const (
	// ReturnToClient means that the job has no output: its client reads the result.
	ReturnToClient CommitMode = iota
	// CommitFiles means that files are staged, and then put in place in a folder, or in a Delta or Iceberg table.
	CommitFiles
	// CommitRows means that rows with one schema are staged, and then committed at once, by a sink.StagedTarget.
	CommitRows
	// SendMessages means that messages are sent in order and can't be taken back, by a sink.UnstagedTarget.
	SendMessages
)

// OutputTraits describes what a job's output requires and supports, in terms that don't depend on its connector.
type OutputTraits struct {
	CommitMode CommitMode
	// DisplayName is the output's name in messages, such as "the table sales". It must hold no secret. The default is the
	// sink's URL without its user and parameters.
	DisplayName string
	// DestinationID identifies the destination: two sinks with the same ID write to the same data. The default is the URL.
	DestinationID string
	// SecretToRedact is a text in the sink's settings that messages must hide. It may be empty.
	SecretToRedact string

	// CannotStoreBookmarkID means that the output can't record which bookmark belongs to it, so an incremental job has
	// to name its bookmark.
	CannotStoreBookmarkID bool
	// SendsAlerts means that the messages are alerts about current events. A dry run keeps such a sink, which then
	// prints them.
	SendsAlerts bool

	// KeyColumns lists the columns that identify a row or a message.
	KeyColumns []string
	// UpsertsByKey means that a row replaces the earlier row with the same key.
	UpsertsByKey bool
	// DeletesByKey means that a row may delete the earlier row with the same key, so the order of the rows must not
	// change.
	DeletesByKey bool

	// NeedsColumns means that the sink takes only records with known columns, and no text.
	NeedsColumns bool
	// CanReadKeyFromJSON means that the sink needs columns only for its key, and can also find that key in a line of JSON.
	// A Python function at the end of a stream then doesn't have to declare its columns.
	CanReadKeyFromJSON bool
	// NeedsJSON means that the sink takes records or JSON, and no other text.
	NeedsJSON bool

	// DelaysOrRepeatsAlerts means that the job has options that delay or repeat an alert, and so needs windows that close.
	DelaysOrRepeatsAlerts bool
	// WriteOptions has the options that say how rows are written, but not where. All runs of a bookmark must have the
	// same. The default has no options.
	WriteOptions *pb.Sink
	// SinkRequiringEmpty is the same sink without options such as --append, so that it refuses a destination that
	// already has data. It is nil if the output can't be overwritten. For CommitRows and a pb.Sink.Url, the default is
	// the same URL.
	SinkRequiringEmpty *pb.Sink
}

// TraitsForSink returns the traits of a job's output.
func TraitsForSink(to *pb.Sink) OutputTraits {
	switch SinkFieldName(to) {
	case "":
		return OutputTraits{}
	case filesField:
		return folderTraits(to)
	}

	url := sinkURL(to)
	k := KindForSink(to)
	if k == nil || k.OutputTraits == nil {
		// Only the connector could tell which part of the URL is a secret.
		return OutputTraits{
			CommitMode: fallbackCommitMode(to), DisplayName: "the output",
			DestinationID: url, SecretToRedact: location.Parse(url).Key,
		}
	}

	// Fill in the defaults for the traits that the connector leaves empty.
	out := k.OutputTraits(to)
	out.DisplayName = cmp.Or(out.DisplayName, location.Redacted(url))
	out.DestinationID = cmp.Or(out.DestinationID, url)
	out.WriteOptions = cmp.Or(out.WriteOptions, &pb.Sink{})
	if to.GetUrl() != nil && out.CommitMode == CommitRows {
		out.SinkRequiringEmpty = cmp.Or(out.SinkRequiringEmpty, &pb.Sink{Url: &pb.UrlSink{Url: url}})
	}
	return out
}

// folderTraits returns the traits of a sink that writes files to a folder.
func folderTraits(to *pb.Sink) OutputTraits {
	folder := to.GetFiles().GetFolder()
	ifEmpty := &pb.Sink{Files: proto.CloneOf(to.GetFiles())}
	ifEmpty.Files.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED

	// The write options omit a folder's format and partitions, because the existing files already enforce them.
	writeOptions := &pb.Sink{Files: &pb.FileSink{Name: to.GetFiles().GetName()}}
	return OutputTraits{
		CommitMode: CommitFiles, DisplayName: folder, DestinationID: folder,
		WriteOptions: writeOptions, SinkRequiringEmpty: ifEmpty,
	}
}
