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

// commitGracePeriod is how long a running commit may continue after its job was stopped. This gives the commit time to
// put all of the epoch's files in place.
const commitGracePeriod = 5 * time.Second

// epochCommitter is the Sink that writes a stream to a folder, on a file system or in a bucket.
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
type epochCommitter struct {
	output             *folderLayout
	progress           progressFolder
	currentEpoch       epochID           // this writer, and the last epoch that it has committed
	areFilesCompatible bool              // the stream has committed before, or checkFirstFilesCompatible has passed
	partitionMatcher   *partitionMatcher // see matchExistingPartitions
	tableLog           TableLog          // nil unless the folder holds a Delta or Iceberg table

	unreportedFiles, unreportedBytes int64 // see TakeFileCounters
}

// Check implements Sink.
func (e *epochCommitter) Check(context.Context) error { return nil }

// Fence implements Sink. It also moves the last epoch's remaining files into place, and removes uncommitted files.
func (e *epochCommitter) Fence(ctx context.Context) ([]byte, error) {
	if err := e.announceWriter(ctx); err != nil {
		return nil, err
	}
	found, err := e.listEntriesUnlessFenced(ctx)
	if err != nil {
		return nil, err
	}

	last := &epochManifest{}
	if all := found.completeManifests(); len(all) > 0 {
		newest := all[len(all)-1]
		if last, err = e.readManifest(ctx, newest); err != nil {
			return nil, err
		}
		e.currentEpoch.number = newest[0].number
	}
	e.areFilesCompatible = e.areFilesCompatible || len(last.offsets) > 0

	// Keep only the files that the previous writer has not finished publishing.
	if e.tableLog == nil {
		staged := found.nameSet()
		last.files = slices.DeleteFunc(last.files, func(file *workpb.OutputFile) bool { return !staged[file.GetAside()] })
	} else {
		last.files, err = e.filesMissingFromLog(ctx, last.files)
		if err != nil {
			return nil, err
		}
	}
	return last.offsets, e.commitManifest(ctx, last, false)
}

// announceWriter registers this writer under a name that sorts after the names of all other writers.
func (e *epochCommitter) announceWriter(ctx context.Context) error {
	if err := e.progress.open(ctx); err != nil {
		return err
	}
	found, err := e.listProgressEntries(ctx)
	if err != nil {
		return err
	}
	e.currentEpoch = epochID{writerID: writerID{term: 1, randomTag: strings.ToLower(rand.Text()[:writerTagLength])}}
	if len(found) > 0 {
		e.currentEpoch.term = found[len(found)-1].term + 1
	}
	return e.createProgressEntries(ctx, nil, e.currentEpoch.entryName(writerAnnouncementEntry, 0, ""))
}

// listEntriesUnlessFenced lists the progress folder. It fails unless this writer is the latest.
func (e *epochCommitter) listEntriesUnlessFenced(ctx context.Context) (progressEntries, error) {
	found, err := e.listProgressEntries(ctx)
	if err != nil {
		return nil, err
	}
	if writers := found.announcedWriters(); len(writers) == 0 || writers[len(writers)-1] != e.currentEpoch.writerID {
		return nil, e.fencedError()
	}
	return found, nil
}

func (e *epochCommitter) fencedError() error {
	return fmt.Errorf("another worker has taken over the stream's output, or %s was removed from %s", e.output.progressFolderName(), e.output.path)
}

// LastOffsets implements Sink. If the latest writer has two manifests, LastOffsets reads the first, because the second
// may not be committed yet.
func (e *epochCommitter) LastOffsets(ctx context.Context) ([]byte, error) {
	if err := e.progress.open(ctx); err != nil {
		return nil, err
	}
	found, err := e.listProgressEntries(ctx)
	all := found.completeManifests()
	if err != nil || len(all) == 0 {
		return nil, err
	}
	latest := all[len(all)-1][0].writerID
	first := slices.IndexFunc(all, func(chunks progressEntries) bool { return chunks[0].writerID == latest })
	m, err := e.readManifest(ctx, all[first])
	if err != nil {
		return nil, err
	}
	return m.offsets, nil
}

// Commit implements Sink. It writes one file, or one per partition. After an error, the caller must call Fence to
// learn whether the epoch was committed.
func (e *epochCommitter) Commit(ctx context.Context, r *EpochResults, offsets []byte) error {
	e.currentEpoch.number++
	files, err := e.stageEpoch(ctx, r)
	if err != nil {
		return err
	}

	// If ctx is cancelled, let the commit continue for commitGracePeriod.
	graceCtx, stop := context.WithCancel(context.WithoutCancel(ctx))
	defer stop()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(commitGracePeriod, stop) })()
	return e.commitManifest(graceCtx, &epochManifest{files: files, offsets: offsets}, true)
}

// commitManifest commits the current epoch, places its files, and removes all earlier entries. If newFiles is
// false, an earlier writer may be placing the same files.
func (e *epochCommitter) commitManifest(ctx context.Context, m *epochManifest, areFilesNew bool) error {
	if err := e.writeManifest(ctx, m); err != nil {
		return err
	}
	// This is the commit point: any writer that announces itself after this listing will find the manifest.
	found, err := e.listEntriesUnlessFenced(ctx)
	if err != nil {
		return err
	}

	staged := found.nameSet()
	if areFilesNew && slices.ContainsFunc(m.files, func(file *workpb.OutputFile) bool { return !staged[file.GetAside()] }) {
		return e.fencedError()
	}
	if err := e.progress.publishStaged(ctx, m.files); err != nil {
		return fmt.Errorf("put the output files in place: %w", err)
	}
	if err := e.addEpochToTableLog(ctx, m.files); err != nil {
		return err
	}

	for _, file := range m.files {
		e.unreportedFiles++
		e.unreportedBytes += file.GetBytes()
	}
	return e.progress.remove(ctx, found.obsoleteAfter(e.currentEpoch))
}

// stageEpoch writes the current epoch's files into the progress folder, and names them.
func (e *epochCommitter) stageEpoch(ctx context.Context, r *EpochResults) ([]*workpb.OutputFile, error) {
	name := e.currentEpoch.entryName(stagedFileEntry, 0, "")
	w := &fileWriter{layout: e.output, stager: e.progress.newStager(ctx), attemptName: name, currentFile: &workpb.OutputFile{Aside: name}}
	if err := e.encodeEpoch(ctx, r, w); err != nil {
		w.Abandon()
		return nil, err
	}
	if _, err := w.Finish(); err != nil {
		return nil, err
	}

	if err := e.assignEpochFileNames(ctx, w.createdFiles); err != nil {
		w.Abandon()
		return nil, err
	}
	if n := w.Misnamed(); n != nil && r.OnNote != nil {
		r.OnNote(n)
	}
	return w.createdFiles, nil
}

// assignEpochFileNames checks that the staged files are compatible with the folder's existing files, and chooses their
// final names. The names include the writer's random tag, so that a stream can't replace existing files even if it has
// lost its progress folder.
func (e *epochCommitter) assignEpochFileNames(ctx context.Context, files []*workpb.OutputFile) error {
	compatibilityErr := e.checkFirstFilesCompatible(ctx, files)
	matchErr := e.matchExistingPartitions(ctx, files)
	if err := cmp.Or(compatibilityErr, matchErr); err != nil {
		return err
	}
	for i, file := range files {
		base := fmt.Sprintf("part-%s-%08d-%s-%d%s",
			e.output.commitName, e.currentEpoch.number, e.currentEpoch.randomTag, i, e.output.extension)
		file.Name = filepath.Join(file.GetName(), base)
	}
	return e.progress.checkFinalNames(files)
}

// checkFirstFilesCompatible compares a new stream's first files with the folder's existing files, as a job's commit
// does.
func (e *epochCommitter) checkFirstFilesCompatible(ctx context.Context, files []*workpb.OutputFile) error {
	if e.areFilesCompatible || len(files) == 0 {
		return nil
	}
	err := e.output.checkFilesCompatible(ctx, location.Join(e.output.path, e.output.progressFolderName()), files)
	e.areFilesCompatible = err == nil
	return err
}

// matchExistingPartitions assigns files to existing partition folders that have the same values, even if the folder
// names spell the values differently. It does so only if the output had files before the stream began. It lists each
// subfolder once.
func (e *epochCommitter) matchExistingPartitions(ctx context.Context, files []*workpb.OutputFile) error {
	if e.output.encoding.GetExisting() == nil {
		return nil
	}
	if e.partitionMatcher == nil {
		e.partitionMatcher = e.output.newPartitionMatcher()
	}
	_, err := e.partitionMatcher.assignExistingFolders(ctx, files)
	return err
}

// encodeEpoch writes the results as a single file, or as one file per partition.
func (e *epochCommitter) encodeEpoch(ctx context.Context, r *EpochResults, w *fileWriter) error {
	options := e.output.encoderOptions(r.OnNote)
	if e.tableLog != nil && len(r.Text) > 0 {
		return textForTableError()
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
			(&EpochResults{Records: batches}).Release()
		}
	}()
	for _, batch := range r.Records {
		if err := groupByPartition(batch, e.output.partitionBy, options, partitions); err != nil {
			return err
		}
		if len(partitions) > maxPartitions {
			return e.output.tooManyPartitionsError()
		}
	}

	for _, folder := range slices.Sorted(maps.Keys(partitions)) {
		options.WarnIfPartitionBecomesText(folder)
		if err := w.beginFile(filepath.Clean(folder)); err != nil {
			return err
		}
		results := &EpochResults{Records: partitions[folder], OnNote: r.OnNote}
		if err := results.encode(ctx, e.output.encoding.GetFormat(), options, w); err != nil {
			return err
		}
	}
	return nil
}

// TakeFileCounters implements FileProducer.
func (e *epochCommitter) TakeFileCounters() *pb.Counters {
	written := &pb.Counters{FilesOut: e.unreportedFiles, BytesOut: e.unreportedBytes}
	e.unreportedFiles = 0
	e.unreportedBytes = 0
	return written
}

// Close implements Sink. The progress folder stays, for a job that continues the stream.
func (e *epochCommitter) Close() error { return nil }
