// Package streaming writes a stream's results into a folder.
package streaming

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/formats"
	"github.com/millrace/millrace/internal/private"
)

// Files writes one file into a folder for each Commit, or one for each partition. The files are staged in a
// hidden folder, committed by one note, and then moved into place. Every access goes through the data roots.
type Files struct {
	Roots   *roots.Roots
	To      *pb.FileSink
	Format  pb.Format
	Parquet *pb.ParquetOptions
	// Job identifies the writer.
	Job string

	scratch string // the folder for this writer's unfinished files
	last    int    // the number of the last commit
	noted   note   // its note

	files, bytes int64 // see Written
}

// note commits files. Mark and Base are the two parts of their mark.
type note struct {
	File string
	// Folders has the subfolder of each file, if the output is partitioned.
	Folders []string `json:",omitempty"`
	Mark    json.RawMessage
	Base    json.RawMessage `json:",omitempty"`
}

// maxNoteBytes limits what is read of a note, which other jobs' programs could have replaced.
const maxNoteBytes = 256 << 20

// hidden returns a path in the job's hidden folder, which stays for a job that replaces it.
func (f *Files) hidden(name string) string {
	return filepath.Join(f.To.GetFolder(), "_progress-"+f.Job, name)
}

// makeHidden creates a folder in the hidden folder. It refuses a hidden folder that is a link or another
// user's, because a writer removes and moves the files that it finds there.
func (f *Files) makeHidden(path string) error {
	top := f.hidden("")
	if err := f.Roots.MkdirAll(top); err != nil {
		return err
	}
	info, err := f.Roots.Lstat(top)
	if err != nil {
		return err
	}
	if err := private.CheckFolder(top, info); err != nil {
		return fmt.Errorf("%w: use another output folder", err)
	}
	return f.Roots.MkdirAll(path)
}

func (f *Files) notePath(n int) string { return f.hidden(fmt.Sprintf("notes/%08d", n)) }

// Fence fences earlier writers by removing their scratch folders, through which they write
// every file. Then it moves the last commit's files into place, and removes uncommitted ones.
func (f *Files) Fence(ctx context.Context) ([]byte, error) {
	all, own := f.hidden(".aside"), rand.Text()
	f.scratch = filepath.Join(all, own)
	if err := f.makeHidden(f.scratch); err != nil {
		return nil, processor.Unable("%v", err)
	}
	writers, err := f.Roots.ReadDir(all)
	for _, writer := range writers {
		if writer.Name() != own {
			err = cmp.Or(err, f.Roots.RemoveAll(filepath.Join(all, writer.Name())))
		}
	}
	if err = cmp.Or(err, f.sync(f.To.GetFolder())); err != nil {
		return nil, err
	}
	mark, err := f.Last(ctx)
	if err == nil && f.last > 0 {
		err = f.place()
	}
	if err != nil {
		return nil, err
	}
	return mark, f.removeStaged()
}

// removeStaged moves uncommitted files into the scratch folder, which a fenced writer can't do.
func (f *Files) removeStaged() error {
	entries, err := f.Roots.ReadDir(f.hidden(""))
	for _, entry := range entries {
		if strings.HasPrefix(entry.Name(), f.stem(f.last+1)) {
			err = cmp.Or(err, f.Roots.Rename(f.hidden(entry.Name()), filepath.Join(f.scratch, "removed")))
		}
	}
	return err
}

// Last returns the mark of the last commit.
func (f *Files) Last(context.Context) ([]byte, error) {
	if err := f.makeHidden(f.hidden("notes")); err != nil {
		return nil, processor.Unable("%v", err)
	}
	notes, err := f.Roots.ReadDir(f.hidden("notes"))
	for _, entry := range notes {
		if n, err := strconv.Atoi(entry.Name()); err == nil {
			f.last = max(f.last, n)
		}
	}
	if err != nil || f.last == 0 {
		return nil, err
	}
	from, err := f.Roots.Open(f.notePath(f.last))
	if err != nil {
		return nil, err
	}
	defer from.Close()
	var last note
	if err := json.NewDecoder(io.LimitReader(from, maxNoteBytes)).Decode(&last); err != nil {
		return nil, fmt.Errorf("read %s: %w", f.notePath(f.last), err)
	}
	if len(last.Mark) == 0 || !f.isPart(last.File, f.last) { // the mark has its own checksum
		return nil, fmt.Errorf("%s is damaged: it lacks its mark or its file's name", f.notePath(f.last))
	}
	if slices.ContainsFunc(last.Folders, func(folder string) bool { return !filepath.IsLocal(folder) }) {
		return nil, fmt.Errorf("%s is damaged: it names a folder outside the output", f.notePath(f.last))
	}
	f.noted = last
	return sink.JoinMark(last.Mark, last.Base), nil
}

// stem returns the name of file n, without its extension.
func (f *Files) stem(n int) string { return fmt.Sprintf("part-%s-%08d", f.Job, n) }

// isPart reports whether a name is that of file n, in any format.
func (f *Files) isPart(name string, n int) bool {
	extension, ok := strings.CutPrefix(name, f.stem(n))
	return ok && formats.Find(func(r *formats.Row) bool { return r.StreamExtension() == extension }) != pb.Format_FORMAT_UNSPECIFIED
}

// partitionStem returns the name of partition i of commit n. The names differ, because a file system that ignores
// case may join two partitions' folders.
func (f *Files) partitionStem(n, i int) string { return fmt.Sprintf("%s-%d", f.stem(n), i) }

// place moves the last commit's files to where readers see them.
func (f *Files) place() error {
	if len(f.noted.Folders) == 0 {
		return f.move(f.stem(f.last), "")
	}
	for i, folder := range f.noted.Folders {
		if err := f.move(f.partitionStem(f.last, i), folder); err != nil {
			return err
		}
	}
	return nil
}

// move moves a staged file into a subfolder. It was staged without its extension, so that a pattern such as
// out/**/*.parquet finds no uncommitted file.
func (f *Files) move(stem, subfolder string) error {
	if _, err := f.Roots.Lstat(f.hidden(stem)); errors.Is(err, os.ErrNotExist) {
		return nil // it was moved before
	}
	folder := filepath.Join(f.To.GetFolder(), subfolder)
	if err := f.Roots.MkdirAll(folder); err != nil {
		return err
	}
	return f.Roots.Rename(f.hidden(stem), filepath.Join(folder, stem+strings.TrimPrefix(f.noted.File, f.stem(f.last))))
}

// Commit writes the files.
func (f *Files) Commit(_ context.Context, r *sink.Results, mark []byte) (err error) {
	n := f.last + 1
	next := note{File: f.stem(n) + formats.Of(f.Format).StreamExtension()}
	next.Mark, next.Base = sink.SplitMark(mark)
	if len(f.To.GetPartitionBy()) == 0 {
		err = f.stage(f.stem(n), r)
	} else {
		next.Folders, err = f.stagePartitions(n, r)
	}
	if err != nil {
		return err
	}
	text, err := json.Marshal(next)
	if err == nil {
		err = f.write(f.notePath(n), bytes.NewReader(text))
	}
	if err != nil {
		return fmt.Errorf("commit %s: %w", next.File, err)
	}
	f.last, f.noted = n, next
	return cmp.Or(f.place(), f.Roots.RemoveAll(f.notePath(n-1)))
}

// maxPartitions is the most files of one commit.
const maxPartitions = 10_000

// stagePartitions stages a file for each partition of commit n, and returns their folders.
func (f *Files) stagePartitions(n int, r *sink.Results) ([]string, error) {
	if len(r.Text) > 0 {
		return nil, processor.Fatal("the job's sink.files.partition_by needs columns, but the last stage writes text: declare its columns")
	}
	partitions := map[string][]arrow.RecordBatch{}
	defer func() {
		for _, batches := range partitions {
			(&sink.Results{Records: batches}).Release()
		}
	}()
	for _, batch := range r.Records {
		if err := sink.Partition(batch, f.To.GetPartitionBy(), partitions); err != nil {
			return nil, err
		}
		if len(partitions) > maxPartitions {
			return nil, processor.Fatal("the job's sink.files.partition_by would make more than %d files at once: use columns with fewer values", maxPartitions)
		}
	}
	folders := slices.Sorted(maps.Keys(partitions))
	for i, folder := range folders {
		if err := f.stage(f.partitionStem(n, i), &sink.Results{Records: partitions[folder]}); err != nil {
			return nil, err
		}
	}
	return folders, nil
}

// stage writes a file into the hidden folder.
func (f *Files) stage(stem string, r *sink.Results) error {
	content := bytes.NewBuffer(r.Text) // results are text or records
	if err := sink.Encode(content, f.Format, format.EncoderOptions{Header: true, Parquet: f.Parquet}, r.Records...); err != nil {
		return err
	}
	f.files, f.bytes = f.files+1, f.bytes+int64(content.Len())
	if err := f.write(f.hidden(stem), content); err != nil {
		return fmt.Errorf("write %s: %w", stem, err)
	}
	return nil
}

// Written returns the number and size of the files since the last call.
func (f *Files) Written() *pb.Counters {
	written := &pb.Counters{FilesOut: f.files, BytesOut: f.bytes}
	f.files, f.bytes = 0, 0
	return written
}

// write makes a file atomically and durably. It fails once another writer has begun.
func (f *Files) write(path string, content io.Reader) error {
	temp := filepath.Join(f.scratch, rand.Text())
	file, err := f.Roots.Create(temp)
	if err != nil {
		return err
	}
	_, err = io.Copy(file, content)
	if err = cmp.Or(err, file.Sync(), file.Close()); err != nil {
		return err
	}
	return cmp.Or(f.Roots.Rename(temp, path), f.sync(filepath.Dir(path)))
}

// sync makes a folder's entries durable.
func (f *Files) sync(path string) error {
	folder, err := f.Roots.Open(path)
	if err != nil {
		return err
	}
	return cmp.Or(folder.Sync(), folder.Close())
}

// Close removes the scratch folder.
func (f *Files) Close() error {
	if f.scratch != "" {
		f.Roots.RemoveAll(f.scratch) //nolint:errcheck // the next writer removes it
	}
	return nil
}
