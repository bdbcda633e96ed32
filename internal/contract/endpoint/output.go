package endpoint

import (
	"cmp"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
)

// Commit says how a result reaches an output.
type Commit int

// The ways to commit.
const (
	// ToClient means that the job has no output: its client reads the result.
	ToClient Commit = iota
	// Files are staged, and then put in place in a folder, or in a Delta or Iceberg table.
	Files
	// Rows are staged, and then committed at once. The sink is a sink.Target, and gets records with one schema.
	Rows
	// Messages are sent in order, and can't be taken back. The sink is a sink.Receiver.
	Messages
)

// Output holds the traits of a job's output.
type Output struct {
	Commit Commit
	// Name is the output's name in messages, such as "the table sales". It must hold no secret. The default is the
	// sink's URL without its user and parameters.
	Name string
	// Place identifies the destination: two sinks with the same Place write to the same data. The default is the URL.
	Place string
	// Secret is a text in the sink's settings that messages must hide. It may be empty.
	Secret string
	// NoMarker means that the output can't store the marker of a bookmark, so a job has to name its bookmark.
	NoMarker bool
	// Alerts means that the messages are about the present. A dry run keeps such a sink, which prints them.
	Alerts bool
	// Key lists the columns that identify a row or a message.
	Key []string
	// Upserts means that a row replaces the earlier row with its Key.
	Upserts bool
	// Deletes means that a row may delete the earlier row with its Key, so the order of the rows must not change.
	Deletes bool
	// NeedsColumns means that the sink takes only records with known columns, and no text.
	NeedsColumns bool
	// FindsKeyInJSON means that the sink needs columns only for its Key, and can also find that key in a line of JSON.
	// A Python function at the end of a stream then doesn't have to declare its columns.
	FindsKeyInJSON bool
	// NeedsJSON means that the sink takes records or JSON, and no other text.
	NeedsJSON bool
	// TimesAlerts means that the job has options that delay or repeat an alert, and so needs windows that close.
	TimesAlerts bool
	// Form has the options that say how rows are written, but not where. All runs of a bookmark must have the same.
	// The default has no options.
	Form *pb.Sink
	// IfEmpty is the same destination without the options that let a job write to it if it has data. It is nil if the
	// output can't be overwritten. For Rows in pb.Sink.Url, the default is the same URL.
	IfEmpty *pb.Sink
}

// OutputOf returns the traits of a job's output.
func OutputOf(to *pb.Sink) Output {
	switch SinkField(to) {
	case "":
		return Output{}
	case filesField:
		return folderOutput(to)
	}
	url := urlOf(to)
	k := OfSink(to)
	if k == nil || k.Output == nil {
		// Only the connector could tell which part of the URL is a secret.
		return Output{Commit: assumedCommit(to), Name: "the output", Place: url, Secret: location.Of(url).Key}
	}
	out := k.Output(to)
	out.Name = cmp.Or(out.Name, location.Redacted(url))
	out.Place = cmp.Or(out.Place, url)
	out.Form = cmp.Or(out.Form, &pb.Sink{})
	if to.GetUrl() != nil && out.Commit == Rows {
		out.IfEmpty = cmp.Or(out.IfEmpty, &pb.Sink{Url: &pb.UrlSink{Url: url}})
	}
	return out
}

func folderOutput(to *pb.Sink) Output {
	folder := to.GetFiles().GetFolder()
	ifEmpty := &pb.Sink{Files: proto.CloneOf(to.GetFiles())}
	ifEmpty.Files.IfExists = pb.IfExists_IF_EXISTS_UNSPECIFIED
	// The form omits a folder's format and partitions, because the existing files already enforce them.
	form := &pb.Sink{Files: &pb.FileSink{Name: to.GetFiles().GetName()}}
	return Output{Commit: Files, Name: folder, Place: folder, Form: form, IfEmpty: ifEmpty}
}
