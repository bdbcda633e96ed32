package cli

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
)

// eventLog writes a job's events to the --events file. The last line is always an "end" event, which
// holds the outcome. That event is written even if the command fails before the job starts or after the
// job ends.
type eventLog struct {
	path          string          // empty without --events
	openAttempted bool            // true once openEventLog was called, even if opening the file failed
	signalCtx     context.Context // cancelled by the first signal

	mu      sync.Mutex
	file    *flagOutputFile // nil before openEventLog, and again after the end event
	summary *pb.Summary     // the job's latest status or final outcome; becomes the end event
	err     error           // the first write error; once it is set, all events but the end event are dropped
}

var eventsOverwriteRule = overwriteOwnOutputRule("events", func(e *pb.Event) bool { return e.GetTime() != nil && e.GetKind() != nil })

// openEventLog opens the --events file, if that flag is set. Later calls do nothing.
func (a *app) openEventLog(ctx context.Context, files commandFiles) error {
	if a.eventLog.openAttempted {
		return nil
	}
	a.eventLog.openAttempted = true
	file, err := a.openFlagOutputFile(ctx, files, eventsFlag, eventsOverwriteRule)
	a.eventLog.mu.Lock()
	defer a.eventLog.mu.Unlock()
	a.eventLog.file = file
	return err
}

// closeEventLog writes the last event to the --events file. The parameter err is the error that cmd
// returned.
//
// closeEventLog returns err. If err is nil, it returns any error from writing the events.
func (a *app) closeEventLog(ctx context.Context, cmd *cobra.Command, err error) error {
	if err != nil && cmd.Flags().Lookup(eventsFlag) != nil {
		// The command may have failed before it parsed the job, so the job's inputs are unknown. Treat every
		// argument as an input file, so that writing --events can't overwrite an input.
		files := commandFiles{&pb.JobSpec{Source: &pb.Source{Files: cmd.Flags().Args()}}, map[string]string{}}
		for _, name := range []string{eventsFlag, deadLettersFlag, outputFlag} {
			if flag := cmd.Flags().Lookup(name); flag != nil {
				files.outputPathsByFlag[name] = flag.Value.String()
			}
		}
		// Ignore errors from the --events file, because the command's own error matters more.
		_ = a.openEventLog(ctx, files)
	}

	if writeErr := a.eventLog.writeEndAndClose(err); writeErr != nil && !isClosedPipe(writeErr) {
		return cmp.Or(err, failureError(fmt.Errorf("write the events: %w", writeErr)))
	}
	return err
}

// write appends an event to the --events file as one line of JSON. The end event is an exception: it is saved in
// l.summary, and writeEndAndClose writes it later, when the command's final error is known.
func (l *eventLog) write(event *pb.Event) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.file == nil || l.err != nil: // drop the event
	case event.GetEnd() != nil:
		l.summary = event.GetEnd()
	default:
		if job := event.GetProgress(); job != nil {
			l.summary = &pb.Summary{Job: job}
		}
		l.err = l.writeLine(l.file, event)
	}
}

// writeLine writes one event. The write blocks if the file is a pipe that is full. After a signal,
// writeLine gives up, so that a stalled reader can't keep the command alive.
func (l *eventLog) writeLine(file *flagOutputFile, event *pb.Event) error {
	var line bytes.Buffer
	if err := view.WriteJSONLine(&line, event); err != nil {
		return err
	}
	return runWithGracePeriod(l.signalCtx, eventWriteGracePeriod, func() error {
		_, err := line.WriteTo(file)
		return err
	})
}

// writeEndAndClose writes the last event and closes the file. The event holds the job's summary and the given error.
// Later calls do nothing.
func (l *eventLog) writeEndAndClose(err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.file == nil {
		return nil
	}
	file := l.file
	l.file = nil

	// An earlier write is still blocked, perhaps in the middle of a line, so don't write the end event.
	if errors.Is(l.err, errBlockedAfterSignal) {
		return l.err
	}
	end := &pb.Event{Time: timestamppb.Now(), Kind: &pb.Event_End{End: summaryWithError(l.summary, err)}}
	writeErr := l.writeLine(file, end)
	if errors.Is(writeErr, errBlockedAfterSignal) {
		return writeErr
	}
	return cmp.Or(l.err, writeErr, file.Close())
}

// eventWriteGracePeriod is how long a write to the --events file may block after the process has received a signal.
const eventWriteGracePeriod = time.Second

// closeBeforeForcedExit writes the last event just before a second signal makes the process call os.Exit.
func (l *eventLog) closeBeforeForcedExit(signal signalError) {
	_ = l.writeEndAndClose(&exitError{signal.exitStatus(), signal})
}

// summaryWithError returns a copy of the summary, and sets the copy's error fields from err. A nil summary
// counts as empty. If err is nil, the fields are cleared. If err is an exitError without a message, the
// fields are unchanged.
func summaryWithError(summary *pb.Summary, err error) *pb.Summary {
	summary = proto.CloneOf(cmp.Or(summary, &pb.Summary{}))
	exit, hasStatus := errors.AsType[*exitError](err)

	switch {
	case err == nil:
		// The command succeeded, so clear the summary's error. It can only be a harmless error, such as a closed
		// pipe.
		summary.Error = ""
		summary.ErrorCode = ""
	case hasStatus && exit.err == nil: // the summary already describes the failure
	case !hasStatus && summary.GetJob() == nil, hasStatus && exit.status == exitUsage:
		// The command line, the job file or a setting was invalid. This case includes Cobra's errors, such as an
		// unknown command. Cobra's errors have no exit status, and occur before a job exists.
		runner.SetSummaryError(summary, api.Invalid, err)
		if help, ok := errors.AsType[helpHintError](err); ok {
			summary.Error = strings.TrimSuffix(summary.Error, help.Error())
		}
	case hasStatus && exit.status > exitSignalBase:
		runner.SetSummaryError(summary, api.Cancelled, err)
	default:
		// Keep the summary's error code if there is one, because err may have lost its code when it was
		// reworded.
		code := summary.GetErrorCode()
		runner.SetSummaryError(summary, api.CodeOf(err), err)
		summary.ErrorCode = cmp.Or(code, summary.GetErrorCode())
	}
	return summary
}
