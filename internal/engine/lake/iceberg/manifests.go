package iceberg

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"sync"

	ice "github.com/apache/iceberg-go"
	"github.com/twmb/avro"
	"github.com/twmb/avro/ocf"

	"github.com/millrace/millrace/internal/engine/lake"
	"github.com/millrace/millrace/internal/engine/processor"
)

const (
	// maxEntries limits the manifests in a list, and the files in a manifest. Compression hides their number.
	maxEntries = 1 << 20
	// readAhead is the number of files that are read at once. In a bucket each costs a round trip.
	readAhead = 16
)

// errStopped ends a listing whose consumer wants no more files.
var errStopped = errors.New("stopped")

// reader reads the manifest lists and manifests of a table.
type reader struct {
	*metadata
	storage lake.Storage
}

// read returns the place and the content of a file that the table names.
func (r reader) read(ctx context.Context, named string) (path string, content []byte, err error) {
	if path, err = r.resolve(named); err != nil {
		return "", nil, err
	}
	if content, err = readFile(ctx, r.storage, path); errors.Is(err, fs.ErrNotExist) {
		err = processor.Fatal("the Iceberg table %s lacks its file %s: the snapshot has expired, or the table was not copied whole", r.name, path)
	}
	return path, content, err
}

// manifests reads a snapshot's manifest list.
func (r reader) manifests(ctx context.Context, s *snapshot) (list []ice.ManifestFile, err error) {
	if s.List == "" {
		return nil, r.unsupported("a snapshot without a manifest list", "append to it with a newer Spark")
	}
	path, content, err := r.read(ctx, s.List)
	if err != nil {
		return nil, err
	}
	err = decode(path, func() (err error) {
		if err := checkListSize(content); err != nil {
			return err
		}
		list, err = ice.ReadManifestList(bytes.NewReader(content))
		if err == nil && len(list) == 0 && s.counts("total-data-files") { // Avro has no end mark
			return io.ErrUnexpectedEOF
		}
		return err
	})
	return list, err
}

// counts reports whether the summary has a number other than 0 under a key.
func (s *snapshot) counts(key string) bool { return s.Summary[key] != "" && s.Summary[key] != "0" }

// checkListSize refuses a manifest list that is too large for the library, which holds all of it.
func checkListSize(content []byte) error {
	in, err := ocf.NewReader(bytes.NewReader(content), ocf.WithDecodeOpts(avro.SkipUnknown()))
	if err != nil {
		return err
	}
	defer in.Close()
	var entry struct {
		Path string `avro:"manifest_path"`
	}
	for count, size := 0, 0; count <= maxEntries && size <= maxFileBytes; count, size = count+1, size+len(entry.Path) {
		if err := in.Decode(&entry); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
	}
	return errors.New("it lists too many manifests")
}

// entries calls a function for each entry of a manifest.
func (r reader) entries(ctx context.Context, manifest ice.ManifestFile, each func(ice.ManifestEntry) error) error {
	if len(manifest.KeyMetadata()) > 0 {
		return r.encrypted()
	}
	path, content, err := r.read(ctx, manifest.FilePath())
	if err != nil {
		return err
	}
	if _, known := r.specs[manifest.PartitionSpecID()]; !known {
		return damaged(path, fmt.Errorf("the table lacks its partition spec %d", manifest.PartitionSpecID()))
	}
	var refusal error
	err = decode(path, func() error {
		in, err := ice.NewManifestReader(manifest, bytes.NewReader(content))
		if err != nil {
			return err
		}
		defer in.Close()
		for count := int64(0); refusal == nil; count++ {
			entry, err := in.ReadEntry()
			switch {
			case err == io.EOF && count < entryCount(manifest): // Avro has no end mark
				return fmt.Errorf("it has %d of its %d entries", count, entryCount(manifest))
			case err == io.EOF:
				return nil
			case err != nil:
				return err
			case count == maxEntries:
				return errors.New("it lists too many files")
			case entry.Status() != ice.EntryStatusDELETED && entry.SequenceNum() < 0:
				return errors.New("an entry has no sequence number")
			}
			refusal = each(entry)
		}
		return nil
	})
	if refusal != nil {
		return refusal
	}
	return err
}

// entryCount returns the number of entries that the list promises. It is too low if the list doesn't say.
func entryCount(m ice.ManifestFile) int64 {
	return int64(m.AddedDataFiles()) + int64(m.ExistingDataFiles()) + int64(m.DeletedDataFiles())
}

// inOrder reads several items at once, and uses the results one by one, in the order of the items.
func inOrder[Item, Result any](ctx context.Context, items []Item, read func(context.Context, Item) ([]Result, error), use func(Result) error) error {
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
		for ; len(items) > 0 && len(pending) < readAhead; items = items[1:] {
			item, done := items[0], make(chan outcome, 1)
			readers.Go(func() {
				results, err := read(ctx, item)
				done <- outcome{results, err}
			})
			pending = append(pending, done)
		}
		next := <-pending[0]
		if pending = pending[1:]; ctx.Err() != nil {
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
