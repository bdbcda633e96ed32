package jobflags

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
)

// A job is a stream if it has --follow, or by default if its input is unbounded, such as a Kafka topic. The flag
// --until now does the opposite: it reads to the current end of the input as an ordinary job.

func parseUntil(s string) (string, error) {
	if s != "now" {
		return "", errors.New("only --until now is supported, which reads to the current end of the input and stops")
	}
	return s, nil
}

// resolveStreamMode decides whether a job is a stream, once all flags are applied.
func (f *Flags) resolveStreamMode(spec *pb.JobSpec) error {
	if f.isAnyFlagSet("until") {
		return f.convertStreamToBoundedJob(spec)
	}
	if f.hasUnboundedInputArg && !f.isAnyFlagSet("follow") && !spec.GetIncremental() {
		spec.Follow = cmp.Or(spec.Follow, &pb.Follow{})
	}
	return nil
}

// convertStreamToBoundedJob implements --until now, which turns a stream into an ordinary job. If stream options come
// from a job file, it drops them. If they come from the command line, it returns an error.
func (f *Flags) convertStreamToBoundedJob(spec *pb.JobSpec) error {
	const tryStream = "to try a stream on the existing input, write --follow --dry-run in place of --until now"
	for _, flag := range f.definitions {
		if strings.HasPrefix(flag.fieldPath, "follow.") && f.isAnyFlagSet(flag.name) {
			return fmt.Errorf("--%s is for streams, but --until now makes an ordinary job: leave it out; %s", flag.name, tryStream)
		}
	}

	if spec.Follow == nil {
		return nil
	}
	if connectorspec.TraitsForSink(spec.GetSink()).SendsAlerts {
		return errors.New("--until now would send alerts about the past to the stream's webhook: " + tryStream)
	}

	// Drop the settings that only a stream can have.
	spec.Follow = nil
	if spec.Batch != nil && !f.isAnyFlagSet("delay") {
		spec.Batch.Delay = nil // a stream's delay is an upper limit, but would slow a finite job down
	}
	kind := connectorspec.KindForProtoField(connectorspec.SourceFieldName(spec.GetSource()))
	if kind != nil && kind.ClearStreamSettings != nil && !f.hasUnboundedInputArg {
		kind.ClearStreamSettings(spec.GetSource())
	}
	if files := spec.GetSink().GetFiles(); files != nil {
		files.Every = nil
	}
	return nil
}
