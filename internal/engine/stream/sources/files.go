package sources

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const (
	// listEvery is how often the files are listed.
	listEvery = time.Second
	// listAgain is the maximum number of attempts to list the files, when files are renamed during the listing.
	listAgain = 10
	// settled is how old a file must be before an unchanged size and modification time prove that its content is
	// unchanged. Some file systems store times only in seconds.
	settled = 3 * time.Second
	// lookEvery is how often open files are polled.
	lookEvery = 20 * time.Millisecond
	// chunkBytes is how much of one file is read at once.
	chunkBytes = 1 << 20
	// keptOpen is how long an idle file stays open if more than mostOpen files are open. Idle files stay open
	// because a log may still be written after it was renamed out of the pattern.
	keptOpen = time.Minute
	mostOpen = 100
	// idBytes is how much of a file's first line is part of its key.
	idBytes = 256
	// headBytes is how many bytes at the start of a file are searched for the header.
	headBytes = 64 << 10
	// lastBytes is how many bytes of the previous read are read again and compared, to detect an overwritten file.
	lastBytes = 64
)

// Files is a source that follows a job's files as they grow, including files that appear later. It tracks each
// file by a key (see identify). When a new key appears, package fileid checks whether the file was read before.
// Reading continues where it stopped in a renamed file, and starts from the beginning in a file with different
// content.
type Files struct {
	Source *pb.Source
	Roots  *roots.Roots
	// Ends makes the input finite: it ends once the files' current content has been read.
	Ends bool
	// AcceptsInputs lets the stream continue even if an input contains none of the files that were read before.
	AcceptsInputs bool
}

// list returns the existing files. A pattern that matches no file yet is not an error.
func (f *Files) list(ctx context.Context) (all []*workpb.Fragment, err error) {
	for _, name := range f.Source.GetFiles() {
		of := proto.CloneOf(f.Source)
		of.Files = []string{name}
		var list []*workpb.Fragment
		for range listAgain {
			if list, err = source.List(ctx, of, source.Options{Roots: f.Roots, Uncommitted: true, NoMembers: "--follow"}); !errors.Is(err, fs.ErrNotExist) {
				break
			}
		}
		if problem, is := errors.AsType[*source.Problem](err); err != nil && (!is || problem.Kind != source.NoMatch) {
			return nil, err
		}
		all = append(all, list...)
	}
	return all, nil
}

// Sample returns the start of the first file that has a record.
func (f *Files) Sample(ctx context.Context) ([]byte, string, error) {
	for {
		list, err := f.list(ctx)
		if err != nil {
			return nil, "", err
		}
		// Try rotated logs last, because they may lack fields that the live log has.
		slices.SortStableFunc(list, func(a, b *workpb.Fragment) int {
			return cmp.Compare(source.BeforeRotation(a.GetPath()), source.BeforeRotation(b.GetPath()))
		})
		if f.Source.GetSince() != nil && f.Source.GetKafka() == nil { // the newest file is the best guide to future files
			slices.SortStableFunc(list, func(a, b *workpb.Fragment) int {
				return cmp.Compare(b.GetModifiedUnixNanos(), a.GetModifiedUnixNanos())
			})
		}
		for i, fragment := range list {
			text, err := f.start(fragment)
			switch {
			case errors.Is(err, errNoText) && i == len(list)-1:
				return nil, "", processor.Fatal("%s can't be followed: %v. To process the existing data, remove `follow` (--follow)", fragment.GetName(), err)
			case errors.Is(err, errNoText):
			case err != nil || len(text) > 0:
				return text, sampleName(fragment, list), err
			}
		}
		if f.Ends {
			return nil, "", processor.Fatal("no file has a record yet")
		}
		select {
		case <-time.After(listEvery / 4):
		case <-ctx.Done():
			return nil, "", context.Cause(ctx)
		}
	}
}

// sampleName returns the path whose extension determines the format of a sampled file. A rotated log such as
// app.log.1 has the format of its successor, if that is listed.
func sampleName(sampled *workpb.Fragment, list []*workpb.Fragment) string {
	successor := source.BeforeRotation(sampled.GetPath())
	if slices.ContainsFunc(list, func(f *workpb.Fragment) bool { return f.GetPath() == successor }) {
		return successor
	}
	return sampled.GetPath()
}

func (f *Files) start(fragment *workpb.Fragment) ([]byte, error) {
	file, _, err := f.open(fragment)
	if err != nil || file == nil {
		return nil, err
	}
	defer file.Close()
	from, err := file.holeEnd()
	if err != nil {
		return nil, err
	}
	for n := int64(SampleBytes); ; n *= 4 {
		text, err := file.read(from, n)
		all := int64(len(text)) < n
		switch {
		case err != nil || f.Ends && all:
			return text, err
		case all || len(source.WholeLines(text)) > 0 || n > source.MaxRecordBytes(f.Source):
			return whole(text), nil
		}
	}
}

// Since returns positions that skip the content of each file that has not changed since the given time. Each
// position is the end of the file's last complete line. If the given time is the present, the content of all files
// is skipped.
func (f *Files) Since(ctx context.Context, at time.Time) (Positions, error) {
	list, err := f.list(ctx)
	positions := Positions{}
	for _, fragment := range list {
		if err == nil {
			err = f.passOver(fragment, at, positions)
		}
	}
	return positions, err
}

func (f *Files) passOver(of *workpb.Fragment, at time.Time, positions Positions) error {
	file, key, err := f.open(of)
	if errors.Is(err, errNoText) || err == nil && file == nil {
		return nil
	}
	if err != nil {
		return err
	}
	defer file.Close()
	if time.Since(at) > listEvery && !time.Unix(0, of.GetModifiedUnixNanos()).Before(at) {
		return nil
	}
	if file.unpack != nil {
		positions[key] = file.size(of)
		return nil
	}
	end := of.GetSizeBytes()
	last, err := file.read(max(end-chunkBytes, 0), min(end, chunkBytes))
	positions[key] = end - int64(len(last)-len(source.WholeLines(last)))
	return err
}

// Run follows the files.
func (f *Files) Run(ctx context.Context, text Text, from Positions, to *Buffer) error {
	r := &tailer{files: f, text: text, from: Positions{}, to: to, known: map[string]*tail{}}
	maps.Copy(r.from, from)
	defer func() {
		for _, t := range r.order {
			t.close()
		}
	}()
	to.SetUnit(1)
	if !f.Ends {
		to.blocked = r.measure
		to.Hear(time.Now())
	}
	var listed time.Time
	for {
		now := time.Now()
		if now.Sub(listed) >= listEvery && (!f.Ends || !r.started) {
			if err := r.lookUntilSteady(ctx); err != nil {
				return err
			}
			if !r.started {
				r.restMissing()
				to.Start()
			}
			listed = now
			r.started = true
		}
		grown, err := r.read(ctx)
		// A file server may hang, so the files count as idle only up to the last successful read.
		if err == nil && !f.Ends {
			to.Hear(now)
		}
		switch {
		case err != nil:
			return err
		case grown:
			continue
		case f.Ends:
			return nil
		}
		select {
		case <-time.After(lookEvery):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
