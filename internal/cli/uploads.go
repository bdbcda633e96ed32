package cli

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/jobflags"
	input "github.com/millrace/millrace/internal/engine/source"
)

// uploads gathers the files that a job needs and workers don't see.
type uploads struct {
	here  string // the working directory
	files []*pb.Upload
	known map[string]uint32 // of those, by their real paths, counted from 1
	taken map[string]bool   // those for programs, by name
}

// collect finds the files of a job, to upload them.
func collect(ctx context.Context, spec *pb.JobSpec) (*uploads, error) {
	here, err := os.Getwd()
	if err != nil {
		return nil, err
	}
	u := &uploads{here: here, known: map[string]uint32{}, taken: map[string]bool{}}
	if len(spec.GetSource().GetFiles()) > 0 {
		list, err := input.List(ctx, spec.GetSource(), input.Options{})
		if err != nil {
			return nil, usage("%w", err)
		}
		for _, f := range list {
			u.add(&pb.Upload{Path: f.GetPath(), Name: f.GetName(), SizeBytes: f.GetSizeBytes(), ModifiedUnixNanos: f.GetModifiedUnixNanos()})
		}
	}
	if spec.GetFollow() == nil { // a stream reloads its tables when they change
		u.tables(ctx, api.Tables(spec))
	}
	for _, stage := range api.Stages(spec) {
		if err := u.programs(stage); err != nil {
			return nil, err
		}
	}
	return u, nil
}

// add adds a file; one that is there by another name goes once.
func (u *uploads) add(file *pb.Upload) {
	real, err := filepath.EvalSymlinks(file.GetPath())
	if err != nil {
		real = file.GetPath()
	}
	if file.SameAs = u.known[real]; file.SameAs == 0 {
		u.known[real] = uint32(len(u.files) + 1)
	}
	u.files = append(u.files, file)
}

// tables adds the tables that exist on this machine. The workers may have the others.
func (u *uploads) tables(ctx context.Context, tables []*pb.Table) {
	for _, t := range tables {
		list, _ := input.List(ctx, t.GetSource(), input.Options{}) // the job reports a table that it can't find
		for _, f := range list {
			u.add(&pb.Upload{
				Path: f.GetPath(), Name: f.GetName(), SizeBytes: f.GetSizeBytes(), ModifiedUnixNanos: f.GetModifiedUnixNanos(),
				Table: true, TableName: t.GetName(),
			})
		}
	}
}

// programs adds the files that a stage's program needs: the relative paths in its command,
// or a Python file and the modules that it imports from its folder.
func (u *uploads) programs(stage *pb.Stage) error {
	if path, name, ok := api.SplitPython(stage.GetPython()); ok {
		beside := jobflags.LocalImports(path)
		if len(beside) == 0 {
			return nil // its text is in the job
		}
		for _, file := range append(beside, path) {
			if err := u.program(file); err != nil {
				return err
			}
		}
		path, err := filepath.Rel(u.here, path)
		stage.Processor = &pb.Stage_Python{Python: path + ":" + name}
		return err
	}
	for _, word := range words(stage) {
		if !strings.HasPrefix(word, "./") && !strings.HasPrefix(word, "../") {
			continue
		}
		info, err := os.Stat(word)
		if err != nil || !info.Mode().IsRegular() {
			continue // the program makes it, perhaps
		}
		for _, file := range append(jobflags.LocalImports(word), word) {
			if err := u.program(file); err != nil {
				return err
			}
		}
	}
	return nil
}

// program adds a file that a program needs.
func (u *uploads) program(path string) error {
	path = absolute(u.here, path)
	name, err := filepath.Rel(u.here, path)
	if err != nil || !filepath.IsLocal(name) {
		return usage("can't upload %s, because it is outside the working directory: run the command from a folder that contains it", path)
	}
	if u.taken[name] {
		return nil
	}
	u.taken[name] = true
	info, err := os.Stat(path)
	if err == nil {
		u.add(&pb.Upload{Path: path, Name: name, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(), Program: true})
	}
	return err
}

// words splits a stage's command into words.
func words(stage *pb.Stage) []string {
	if !stage.GetCommandOptions().GetShell() {
		argv, _ := api.SplitCommand(stage.GetCommand()) // its faults were told
		return argv
	}
	return strings.FieldsFunc(stage.GetCommand(), func(c rune) bool { return strings.ContainsRune(" \t\n;|&()<>\"'`$={}", c) })
}

// bytes is how much is to be sent.
func (u *uploads) bytes() (n int64) {
	for _, f := range u.files {
		if f.GetSameAs() == 0 {
			n += f.GetSizeBytes()
		}
	}
	return n
}

// upload sends the files of a job that waits for them. One that doesn't get them is of
// no use, and is cancelled.
func (r *remote) upload(ctx context.Context, job *pb.Job) error {
	var sent atomic.Int64
	began, all := time.Now(), r.along.bytes()
	tell := func() {
		n, took := sent.Load(), time.Since(began)
		stats := &pb.JobStats{PositionsDone: n, PositionsTotal: all, Elapsed: durationpb.New(took)}
		if n > 0 && took > time.Second {
			stats.Remaining = durationpb.New(time.Duration(float64(took) * float64(all-n) / float64(n)))
		}
		r.progress.update(&pb.Job{Uploading: true, Stats: stats})
	}
	tell()
	err := r.client.Upload(ctx, job.GetId(), r.along.files, func(n int64) {
		sent.Add(n)
		tell()
	})
	if err == nil {
		return nil
	}
	why := "the client could not upload its files: " + err.Error()
	if ctx.Err() != nil {
		err = context.Cause(ctx)
		why = err.Error()
	}
	last, cancel := context.WithTimeout(context.Background(), cancelWithin)
	defer cancel()
	if _, failed := r.client.Cancel(last, job.GetId(), api.Clip(why, maxReasonBytes)); failed != nil && api.CodeOf(failed) != api.Conflict {
		fmt.Fprintf(r.progress, "millrace: job %s is waiting for its files and could not be cancelled: %v\n", job.GetId(), failed)
	}
	return err
}

const (
	// cancelWithin is how long it may take to cancel a job whose files don't come.
	cancelWithin = 5 * time.Second
	// maxReasonBytes is how long the reason for that may be.
	maxReasonBytes = 1_000
)
