package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/runner"
	"github.com/millrace/millrace/internal/view"
)

// eventLog is the file of --events. It belongs to the whole invocation and not to the runner,
// because it must get an end event even if the command fails before or after the runner.
type eventLog struct {
	path   string // empty without --events
	opened bool   // openEvents was called, even if it failed

	mu      sync.Mutex
	file    *flagFile   // nil until it is open, and after the end
	summary *pb.Summary // for the end event: the runner's summary, or until then the last progress
	err     error       // the first write error; later events are dropped, except for the end
}

var eventsRule = earlierOutput("events", func(e *pb.Event) bool { return e.GetTime() != nil && e.GetKind() != nil })

// openEvents opens the file of --events, if the flag is set. Only the first call has an effect.
func (a *app) openEvents(ctx context.Context, files commandFiles) error {
	if a.events.opened {
		return nil
	}
	a.events.opened = true
	file, err := a.openFlagFile(ctx, files, eventsFlag, eventsRule)
	a.events.mu.Lock()
	defer a.events.mu.Unlock()
	a.events.file = file
	return err
}

// endEvents writes the end event of a command that has returned err. It returns the command's error.
func (a *app) endEvents(ctx context.Context, cmd *cobra.Command, err error) error {
	if err != nil && a.events.path != "" {
		// The job may be unknown, so every argument counts as an input.
		files := commandFiles{&pb.JobSpec{Source: &pb.Source{Files: cmd.Flags().Args()}}, map[string]string{}}
		for _, name := range []string{eventsFlag, statsFlag, deadLettersFlag, outputFlag} {
			if flag := cmd.Flags().Lookup(name); flag != nil {
				files.outputs[name] = flag.Value.String()
			}
		}
		_ = a.openEvents(ctx, files) // err is the more important error
	}
	if writeErr := a.events.end(err); writeErr != nil && !isClosedPipe(writeErr) {
		return cmp.Or(err, failed(fmt.Errorf("write the events: %w", writeErr)))
	}
	return err
}

// write writes an event as one line. It holds an end event back until end is called.
func (l *eventLog) write(event *pb.Event) {
	l.mu.Lock()
	defer l.mu.Unlock()
	switch {
	case l.file == nil || l.err != nil:
	case event.GetEnd() != nil:
		l.summary = event.GetEnd()
	default:
		if job := event.GetProgress(); job != nil {
			l.summary = &pb.Summary{Job: job}
		}
		l.err = view.WriteJSONLine(l.file, event)
	}
}

// end writes the end event with the command's error, and closes the file. Later calls do nothing.
func (l *eventLog) end(err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.file == nil {
		return nil
	}
	file := l.file
	l.file = nil
	end := &pb.Event{Time: timestamppb.Now(), Kind: &pb.Event_End{End: withError(l.summary, err)}}
	return cmp.Or(l.err, view.WriteJSONLine(file, end), file.Close())
}

// exitTimeout is how long a blocked reader of the events can delay the exit on a second signal.
const exitTimeout = time.Second

// endBeforeExit writes the end event when the process is about to exit without returning.
func (l *eventLog) endBeforeExit(signal interrupted) {
	written := make(chan error, 1)
	go func() { written <- l.end(&exitError{signal.status(), signal}) }()
	select {
	case <-written:
	case <-time.After(exitTimeout):
	}
}

// withError returns a copy of a summary that has the command's error in place of the runner's. The
// summary may be nil. An error without a message leaves the summary unchanged.
func withError(summary *pb.Summary, err error) *pb.Summary {
	summary = proto.CloneOf(cmp.Or(summary, &pb.Summary{}))
	exit, hasStatus := errors.AsType[*exitError](err)
	switch {
	case err == nil || hasStatus && exit.err == nil:
	case !hasStatus && summary.GetJob() == nil, hasStatus && exit.status == statusUsage: // cobra's errors have no status
		runner.SetError(summary, api.Invalid, err)
	case hasStatus && exit.status > statusSignal:
		runner.SetError(summary, api.Cancelled, err)
	default: // the runner's code is more exact, because rewording an error may lose it
		code := summary.GetErrorCode()
		runner.SetError(summary, api.CodeOf(err), err)
		summary.ErrorCode = cmp.Or(code, summary.GetErrorCode())
	}
	return summary
}
