package iceberg

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"strings"
	"sync"

	"github.com/twmb/avro"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

// This file reads the two levels of Avro files below a snapshot: its manifest list, and the manifests, whose entries
// describe data files and delete files. An entry may omit its snapshot ID and sequence numbers, and then inherits them
// from the manifest list. Entries are completed and validated here, so that callers can rely on those fields.

// maxParallelReads is the number of files that are read at once. In a bucket, each file costs a round trip.
const maxParallelReads = 16

// errIterationStopped ends a listing whose consumer wants no more files.
var errIterationStopped = errors.New("stopped")

// manifestReader reads the manifest lists and manifests of a table.
type manifestReader struct {
	*tableMetadata
	storage      lake.Storage
	extraFolders []string // see lake.ResolveConfinedPath
}

// readReferencedFile returns the resolved path and the content of a file that the table refers to.
func (r manifestReader) readReferencedFile(ctx context.Context, named string) (path string, content []byte, err error) {
	if path, err = r.resolvePath(named); err != nil {
		return "", nil, err
	}
	if content, err = readFile(ctx, r.storage, path); errors.Is(err, fs.ErrNotExist) {
		err = processor.Fatal("the Iceberg table %s lacks its file %s: the snapshot has expired, or the table was not copied whole", r.tableName, path)
	}
	return path, content, err
}

// readManifestList reads a snapshot's manifest list.
func (r manifestReader) readManifestList(ctx context.Context, s *snapshot) (list []*manifest, err error) {
	if s.ManifestListPath == "" {
		return nil, r.unsupportedError("a snapshot without a manifest list", "append to it with a newer Spark")
	}
	path, content, err := r.readReferencedFile(ctx, s.ManifestListPath)
	if err != nil {
		return nil, err
	}

	var resolveErr error
	err = decodeWithRecover(path, func() error {
		return readAvro(content, func(*avro.Schema) error { return nil }, func(m *manifest) bool {
			m.AddedFileCount = cmp.Or(m.AddedFileCount, m.LegacyAddedFileCount)
			m.ExistingFileCount = cmp.Or(m.ExistingFileCount, m.LegacyExistingFileCount)
			m.DeletedFileCount = cmp.Or(m.DeletedFileCount, m.LegacyDeletedFileCount)
			list = append(list, m)
			_, resolveErr = r.resolvePath(m.Path)
			return resolveErr == nil
		})
	})

	err = cmp.Or(resolveErr, err)
	if err == nil && len(list) == 0 && s.hasNonzeroSummary("total-data-files") { // detect truncation: Avro has no end marker
		err = corruptFileError(path, io.ErrUnexpectedEOF)
	}
	return list, err
}

// hasNonzeroSummary reports whether the summary has a number other than 0 under a key.
func (s *snapshot) hasNonzeroSummary(key string) bool {
	return s.Summary[key] != "" && s.Summary[key] != "0"
}

// forEachEntry calls a function for each entry of a manifest. Every entry has a snapshot ID and a row count. Entries
// that are not deleted also have a sequence number.
func (r manifestReader) forEachEntry(ctx context.Context, m *manifest, each func(*manifestEntry) error) error {
	if len(m.EncryptionKeyMetadata) > 0 {
		return r.encryptedTableError()
	}
	path, content, err := r.readReferencedFile(ctx, m.Path)
	if err != nil {
		return err
	}
	spec, known := r.partitionSpecsByID[m.PartitionSpecID]
	if !known {
		return corruptFileError(path, fmt.Errorf("the table lacks its partition spec %d", m.PartitionSpecID))
	}

	var names []string
	var entryErr error
	remainingEntries := int64(derefOrZero(m.AddedFileCount)) + int64(derefOrZero(m.ExistingFileCount)) +
		int64(derefOrZero(m.DeletedFileCount))
	err = decodeWithRecover(path, func() error {
		return readAvro(content, func(schema *avro.Schema) (err error) {
			names, err = partitionFieldNames(schema, spec)
			return err
		}, func(e *manifestEntry) bool {
			remainingEntries--
			if !e.inheritAndValidate(m, names) {
				entryErr = corruptFileError(path, errors.New("an entry has a missing or invalid field"))
			} else {
				entryErr = each(e)
			}
			return entryErr == nil
		})
	})

	if err = cmp.Or(entryErr, err); err == nil && remainingEntries > 0 { // detect truncation: Avro has no end marker
		return corruptFileError(path, fmt.Errorf("it lacks %d of its entries", remainingEntries))
	}
	return err
}

func derefOrZero[T any](p *T) T { return *cmp.Or(p, new(T)) }

// inheritAndValidate fills in the fields that an entry inherits from its manifest, and reports whether the entry is
// valid afterwards.
func (e *manifestEntry) inheritAndValidate(m *manifest, partitionNames []string) bool {
	e.SnapshotID = cmp.Or(e.SnapshotID, m.AddedSnapshotID)
	// Only new entries inherit sequence numbers, except in format version 1, where all of them are 0.
	if e.Status == statusAdded || m.SequenceNumber == 0 {
		e.DataSequenceNumber = cmp.Or(e.DataSequenceNumber, &m.SequenceNumber)
		e.FileSequenceNumber = cmp.Or(e.FileSequenceNumber, &m.SequenceNumber)
	}

	f := &e.File
	f.partitionSpecID = m.PartitionSpecID
	f.Format = strings.ToUpper(f.Format)
	for _, name := range partitionNames {
		f.partitionValues = append(f.partitionValues, f.Partition[name])
	}

	hasStatus := e.Status == statusDeleted || isBetween(statusExisting, int(e.Status), statusAdded) && e.DataSequenceNumber != nil
	// Both kinds of delete file belong in a manifest whose content kind is 1.
	hasContent := isBetween(contentData, int(f.ContentKind), contentEqualityDeletes) && min(f.ContentKind, 1) == m.ContentKind
	hasSize := f.RowCount != nil && *f.RowCount >= 0 && f.SizeBytes > 0
	return e.SnapshotID != nil && hasStatus && hasContent && hasSize
}

// readParallelInOrder reads several items at once, and uses the results one by one, in the order of the items.
func readParallelInOrder[Item, Result any](
	ctx context.Context, items []Item, read func(context.Context, Item) ([]Result, error), use func(Result) error,
) error {
	type outcome struct {
		results []Result
		err     error
	}
	var readers sync.WaitGroup
	defer readers.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	var pending []chan outcome
	for len(items)+len(pending) > 0 {
		// Keep up to maxParallelReads reads in flight, and wait for the oldest.
		for ; len(items) > 0 && len(pending) < maxParallelReads; items = items[1:] {
			item := items[0]
			done := make(chan outcome, 1)
			readers.Go(func() {
				results, err := read(ctx, item)
				done <- outcome{results, err}
			})
			pending = append(pending, done)
		}

		next := <-pending[0]
		pending = pending[1:]
		if ctx.Err() != nil {
			return context.Cause(ctx)
		} else if next.err != nil {
			return next.err
		}
		for _, result := range next.results {
			if err := use(result); err != nil {
				return err
			}
		}
	}
	return nil
}
