// Package connectorspec describes the inputs and outputs of a job that are not files, such as a database table or a
// Kafka topic. Each connector registers a Kind, through package connector, so that the coordinator and the command line
// can validate and describe a job without naming any connector. The package looks only at a job's spec, and leaves all
// I/O to the connectors.
package connectorspec

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

// Kind is the part of a connector that needs no I/O. Most connectors need only Name, Schemes and OutputTraits. The URL
// of an input then stays in pb.Source.Files, and the URL of an output is in pb.Sink.Url.
type Kind struct {
	// Name is the system's name in messages.
	Name string
	// Schemes are the schemes of the connector's URLs, without "://".
	Schemes []string
	// OutputTraits returns the traits of a sink of this kind, which may not have been validated yet. It is nil for a
	// connector that only reads.
	OutputTraits func(*pb.Sink) OutputTraits
	// IsWriteOnly means that the connector has no source. connector.Register sets it.
	IsWriteOnly bool
	// SupportsStreaming means that a stream can have this kind as its input.
	SupportsStreaming bool
	// PasswordAdvice says where a password belongs, since a URL must have none. It may be empty.
	PasswordAdvice string

	// CheckInputURL returns what is wrong with the URL of an input or a table, and what to do. The problem continues a
	// sentence about the URL, as in "names no table", and is empty for a valid URL. CheckInputURL may be nil.
	CheckInputURL func(url string) (problem, advice string)
	// CheckJob reports the validation errors of a job whose source or sink has this kind. It may be nil.
	CheckJob func(*pb.JobSpec, Checker)
	// HintForQueryError returns a hint for the error message of a query that reads this kind, or "". It may be nil.
	HintForQueryError func(message string) string

	// The remaining fields are for a connector that has its own protobuf message in the public API. The functions may
	// be nil.

	// ProtoFieldName names the connector's message in pb.Source and pb.Sink.
	ProtoFieldName protoreflect.Name
	// StreamOutputSchemes are schemes of files that name this kind if they are the output of a stream.
	StreamOutputSchemes []string
	// StreamsByDefault means that an input URL on the command line makes the job a stream by default.
	StreamsByDefault bool
	// ConvertURLToSource moves the connector's URL from a source's files into its message. Only the command line
	// accepts such a URL.
	ConvertURLToSource func(*pb.Source) error
	// ConvertURLToSink replaces a sink's files, which have the values of --output and related flags, with the connector's
	// message.
	ConvertURLToSink func(*pb.Sink) error
	// ClearStreamSettings removes the settings that only a stream may have.
	ClearStreamSettings func(*pb.Source)
	// NormalizeSink rewrites a sink, so that two spellings of the same settings become equal.
	NormalizeSink func(*pb.Sink)
}

var registeredKinds []*Kind

// HasRegisteredKinds reports whether the binary has any connector. A client of the public API has none, and leaves it
// to the server to validate URLs and the connectors' protobuf messages.
func HasRegisteredKinds() bool { return len(registeredKinds) > 0 }

// Register adds a kind. Call it only from an init function. It panics if a scheme is taken.
func Register(k *Kind) {
	for _, scheme := range k.Schemes {
		if KindForURL(scheme+"://") != nil {
			panic("two connectors have the scheme " + scheme)
		}
	}
	registeredKinds = append(registeredKinds, k)
}

// KindForURL returns the kind that is registered for a URL's scheme. It returns nil for a path, and for the URL of a
// file or a bucket.
func KindForURL(url string) *Kind {
	scheme, _, isURL := strings.Cut(url, "://")
	return findKind(func(k *Kind) bool { return isURL && slices.Contains(k.Schemes, scheme) })
}

// KindForOutputURL returns the kind that a value of --output names. It returns nil for a file or a folder.
func KindForOutputURL(url string, isStream bool) *Kind {
	if k := KindForURL(url); k != nil || !isStream {
		return k
	}
	scheme, _, isURL := strings.Cut(url, "://")
	return findKind(func(k *Kind) bool { return isURL && slices.Contains(k.StreamOutputSchemes, scheme) })
}

// KindForSource returns the kind of a source. It returns nil for files, and for records that the spec holds.
func KindForSource(src *pb.Source) *Kind {
	if field := SourceFieldName(src); field != "" {
		return KindForProtoField(field)
	}
	if len(src.GetFiles()) != 1 {
		return nil
	}
	return KindForURL(src.GetFiles()[0])
}

// KindForSink returns the kind of a sink. It returns nil for a folder, and for a result that goes to the client.
func KindForSink(to *pb.Sink) *Kind {
	field := SinkFieldName(to)
	if field != urlField {
		return KindForProtoField(field)
	}

	// A connector that has its own protobuf message can't be configured through sink.url.
	if k := KindForURL(to.GetUrl().GetUrl()); k != nil && k.ProtoFieldName == "" {
		return k
	}
	return nil
}

// KindForProtoField returns the kind whose message has the given name in a source or a sink, or nil.
func KindForProtoField(field protoreflect.Name) *Kind {
	return findKind(func(k *Kind) bool { return field != "" && k.ProtoFieldName == field })
}

func findKind(matches func(*Kind) bool) *Kind {
	if i := slices.IndexFunc(registeredKinds, matches); i >= 0 {
		return registeredKinds[i]
	}
	return nil
}
