package sink

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// commitGrace is how long a running commit may continue after its job was stopped. This gives the commit time to
// put all of the epoch's files in place.
const commitGrace = 5 * time.Second

// epochs is the Sink that writes a stream to a folder, on a file system or in a bucket.
//
// Each writer announces itself by creating a file in the stream's progress folder. The file's name sorts after
// those of all earlier writers. To commit an epoch, the writer stages the epoch's files in that folder, and writes
// a manifest with their names and the committed offsets. If no later writer has announced itself by then, the epoch is
// committed, because every later writer will find the manifest. Only then do the files move into place.
//
// A new writer commits the last manifest again under its own name. This overrules any manifest that an old, frozen
// writer adds later.
//
// No name is written twice, and a writer deletes only names that sort before its own name. So a delayed request
// does no harm, and no conditional requests are needed.
type epochs struct {
	output   *layout
	progress progressFolder
	current  epochID  // this writer, and the last epoch that it has committed
	fits     bool     // the stream has committed before, or checkFirstFiles has passed
	folders  *matcher // see matchFolders
	log      TableLog // nil unless the folder holds a Delta or Iceberg table

	filesOut, bytesOut int64 // see Written
}

// Check implements Sink.
func (e *epochs) Check(context.Context) error { return nil }

// Fence implements Sink. It also moves the last epoch's remaining files into place, and removes uncommitted files.
func (e *epochs) Fence(ctx context.Context) ([]byte, error) {
	if err := e.announce(ctx); err != nil {
		return nil, err
	}
	found, err := e.entriesUnlessFenced(ctx)
	if err != nil {
		return nil, err
	}
	last := &manifest{}
	if all := found.manifests(); len(all) > 0 {
		newest := all[len(all)-1]
		if last, err = e.readManifest(ctx, newest); err != nil {
			return nil, err
		}
		e.current.number = newest[0].number
	}
	e.fits = e.fits || len(last.offsets) > 0
	if e.log == nil {
		staged := found.names()
		last.files = slices.DeleteFunc(last.files, func(file *workpb.OutputFile) bool { return !staged[file.GetAside()] })
	} else {
		last.files, err = e.unlogged(ctx, last.files)
		if err != nil {
			return nil, err
		}
	}
	return last.offsets, e.commitManifest(ctx, last, false)
}

// announce registers this writer under a name that sorts after the names of all other writers.
func (e *epochs) announce(ctx context.Context) error {
	if err := e.progress.open(ctx); err != nil {
		return err
	}
	found, err := e.listEntries(ctx)
	if err != nil {
		return err
	}
	e.current = epochID{writerID: writerID{term: 1, tag: strings.ToLower(rand.Text()[:tagBytes])}}
	if len(found) > 0 {
		e.current.term = found[len(found)-1].term + 1
	}
	return e.createEntries(ctx, nil, e.current.entryName(writerEntry, 0, ""))
}

// entriesUnlessFenced lists the progress folder. It fails unless this writer is the latest.
func (e *epochs) entriesUnlessFenced(ctx context.Context) (progressEntries, error) {
	found, err := e.listEntries(ctx)
	if err != nil {
		return nil, err
	}
	if writers := found.writers(); len(writers) == 0 || writers[len(writers)-1] != e.current.writerID {
		return nil, e.fenced()
	}
	return found, nil
}

func (e *epochs) fenced() error {
	return fmt.Errorf("another worker has taken over the stream's output, or %s was removed from %s", e.output.progressName(), e.output.path)
}

// Last implements Sink. If the latest writer has two manifests, Last reads the first, because the second may not
// be committed yet.
func (e *epochs) Last(ctx context.Context) ([]byte, error) {
	if err := e.progress.open(ctx); err != nil {
		return nil, err
	}
	found, err := e.listEntries(ctx)
	all := found.manifests()
	if err != nil || len(all) == 0 {
		return nil, err
	}
	latest := all[len(all)-1][0].writerID
	first := slices.IndexFunc(all, func(pieces progressEntries) bool { return pieces[0].writerID == latest })
	m, err := e.readManifest(ctx, all[first])
	if err != nil {
		return nil, err
	}
	return m.offsets, nil
}

// Commit implements Sink. It writes one file, or one per partition. After an error, the caller must call Fence to
// learn whether the epoch was committed.
func (e *epochs) Commit(ctx context.Context, r *Results, offsets []byte) error {
	e.current.number++
	files, err := e.stageEpoch(ctx, r)
	if err != nil {
		return err
	}
	patient, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(commitGrace, stop) })()
	return e.commitManifest(patient, &manifest{files: files, offsets: offsets}, true)
}

// commitManifest commits the current epoch, places its files, and removes all earlier entries. If newFiles is
// false, an earlier writer may be placing the same files.
func (e *epochs) commitManifest(ctx context.Context, m *manifest, newFiles bool) error {
	if err := e.writeManifest(ctx, m); err != nil {
		return err
	}
	found, err := e.entriesUnlessFenced(ctx)
	if err != nil {
		return err
	}
	staged := found.names()
	if newFiles && slices.ContainsFunc(m.files, func(file *workpb.OutputFile) bool { return !staged[file.GetAside()] }) {
		return e.fenced()
	}
	if err := e.progress.place(ctx, m.files); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	if err := e.logEpoch(ctx, m.files); err != nil {
		return err
	}
	for _, file := range m.files {
		e.filesOut++
		e.bytesOut += file.GetBytes()
	}
	return e.progress.remove(ctx, found.obsoleteAt(e.current))
}

// stageEpoch writes the current epoch's files into the progress folder, and names them.
func (e *epochs) stageEpoch(ctx context.Context, r *Results) ([]*workpb.OutputFile, error) {
	name := e.current.entryName(stagedEntry, 0, "")
	w := &fileWriter{folder: e.output, staging: e.progress.stager(ctx), attempt: name, info: &workpb.OutputFile{Aside: name}}
	if err := e.encodeEpoch(ctx, r, w); err != nil {
		w.Abandon()
		return nil, err
	}
	if _, err := w.Finish(); err != nil {
		return nil, err
	}
	if err := e.nameFiles(ctx, w.files); err != nil {
		w.Abandon()
		return nil, err
	}
	if n := w.Misnamed(); n != nil && r.Note != nil {
		r.Note(n)
	}
	return w.files, nil
}

// nameFiles checks that the staged files are compatible with the folder's existing files, and chooses their final
// names. The names include the writer's random tag, so that a stream can't replace existing files even if it has
// lost its progress folder.
func (e *epochs) nameFiles(ctx context.Context, files []*workpb.OutputFile) error {
	if err := cmp.Or(e.checkFirstFiles(ctx, files), e.matchFolders(ctx, files)); err != nil {
		return err
	}
	for i, file := range files {
		file.Name = filepath.Join(file.GetName(), fmt.Sprintf("part-%s-%08d-%s-%d%s", e.output.job, e.current.number, e.current.tag, i, e.output.extension))
	}
	return e.progress.checkNames(files)
}

// checkFirstFiles compares a new stream's first files with the folder's existing files, as a job's commit does.
func (e *epochs) checkFirstFiles(ctx context.Context, files []*workpb.OutputFile) error {
	if e.fits || len(files) == 0 {
		return nil
	}
	err := e.output.lookAgain(ctx, location.Join(e.output.path, e.output.progressName()), files)
	e.fits = err == nil
	return err
}

// matchFolders assigns files to existing partition folders that have the same values, even if the folder names
// spell the values differently. It does so only if the output had files before the stream began. It lists each
// subfolder once.
func (e *epochs) matchFolders(ctx context.Context, files []*workpb.OutputFile) error {
	if e.output.encoding.GetExisting() == nil {
		return nil
	}
	if e.folders == nil {
		e.folders = e.output.newMatcher()
	}
	_, err := e.folders.match(ctx, files)
	return err
}

// encodeEpoch writes the results as a single file, or as one file per partition.
func (e *epochs) encodeEpoch(ctx context.Context, r *Results, w *fileWriter) error {
	options := e.output.options(r.Note)
	if e.log != nil && len(r.Text) > 0 {
		return errTextForTable()
	}
	if len(e.output.partitionBy) == 0 {
		return r.encode(ctx, e.output.encoding.GetFormat(), options, w)
	}
	if len(r.Text) > 0 {
		return processor.Fatal("the job's sink.files.partition_by needs columns, but the last stage writes text: declare its columns")
	}
	partitions := map[string][]arrow.RecordBatch{}
	defer func() {
		for _, batches := range partitions {
			(&Results{Records: batches}).Release()
		}
	}()
	for _, batch := range r.Records {
		if err := partitionUnsorted(batch, e.output.partitionBy, options, partitions); err != nil {
			return err
		}
		if len(partitions) > maxPartitions {
			return e.output.tooManyPartitions()
		}
	}
	for _, folder := range slices.Sorted(maps.Keys(partitions)) {
		options.NoteFolder(folder)
		if err := w.beginFile(filepath.Clean(folder)); err != nil {
			return err
		}
		if err := (&Results{Records: partitions[folder], Note: r.Note}).encode(ctx, e.output.encoding.GetFormat(), options, w); err != nil {
			return err
		}
	}
	return nil
}

// Written implements Gatherer.
func (e *epochs) Written() *pb.Counters {
	written := &pb.Counters{FilesOut: e.filesOut, BytesOut: e.bytesOut}
	e.filesOut = 0
	e.bytesOut = 0
	return written
}

// Close implements Sink. The progress folder stays, for a job that continues the stream.
func (e *epochs) Close() error { return nil }
