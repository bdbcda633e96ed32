package cli

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"

	pb "github.com/millrace/millrace/api/millracev1"
	sinks "github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/store"
	framing "github.com/millrace/millrace/internal/store/output"
)

// leftover describes a failed job that `run --store` keeps for a retry. The job occupies its
// --key or its output folder, so a different job that needs them removes it first.
type leftover struct {
	Run    string // its folder in the store
	Spec   string // the hash of its spec
	Job    string
	Output string // the absolute path of its output folder, if any

	store store.Store
	name  string // of the object that holds this description
}

// newLeftover describes this run in advance. It returns nil if the job occupies nothing.
func (r *job) newLeftover(all store.Store, run string) (*leftover, error) {
	spec, err := deterministic.Marshal(r.spec)
	l, occupied := &leftover{Run: run, Spec: fmt.Sprintf("%x", sha256.Sum256(spec)), store: all}, run
	if files := r.spec.GetSink().GetFiles(); files != nil && err == nil {
		l.Output, err = filepath.Abs(files.GetFolder())
	}
	if r.options.key == "" {
		occupied = l.Output
	}
	if err != nil || occupied == "" {
		return nil, err
	}
	l.name = fmt.Sprintf("%s%x.failed", runsFolder, sha256.Sum256([]byte(occupied)))
	return l, nil
}

// save records that the job has ended and is kept.
func (l *leftover) save(ctx context.Context, job string) error {
	l.Job = job
	text, err := json.Marshal(l)
	if err != nil {
		return err
	}
	if err = l.store.Create(ctx, l.name, bytes.NewReader(framing.Single(text))); errors.Is(err, store.ErrExists) {
		return nil // a concurrent run has failed too
	}
	return err
}

// replace removes the earlier failed job and its uncommitted files, unless this run continues it.
func (l *leftover) replace(ctx context.Context) (removed bool, err error) {
	text, err := framing.ReadSingle(ctx, l.store, l.name, 1<<20)
	if errors.Is(err, store.ErrMissing) {
		return false, nil
	} else if errors.Is(err, store.ErrDamaged) {
		return false, fmt.Errorf("%w; use another --store", err)
	} else if err != nil {
		return false, err
	}
	var old leftover
	if err := json.Unmarshal(text, &old); err != nil {
		return false, fmt.Errorf("read %s in the store: %w", l.name, err)
	}
	if removed = old.Run != l.Run || old.Spec != l.Spec; removed {
		if err := old.remove(ctx, l.store); err != nil {
			return false, err
		}
	}
	return removed, l.store.Delete(ctx, l.name)
}

func (l *leftover) remove(ctx context.Context, from store.Store) error {
	if err := store.DeleteAll(ctx, from, l.Run+"/"); err != nil || l.Output == "" {
		return err
	}
	spec := &pb.JobSpec{Sink: &pb.Sink{Files: &pb.FileSink{Folder: l.Output}}}
	return sinks.In(nil, &pb.JobContext{JobId: l.Job, Spec: spec}).Discard()
}
