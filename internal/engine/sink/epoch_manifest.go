package sink

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/klauspost/compress/zlib"
	"google.golang.org/protobuf/encoding/protodelim"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// This file defines the entries of a stream's progress folder; epochCommitter explains the protocol that uses them.
// Each entry is named TERM-TAG-EPOCH-KIND-INDEX-TEXT. For example, while writer 2-abcdef commits epoch 7, the folder
// may contain:
//
// 	2-abcdef-0-writer-0-      the writer's announcement
// 	2-abcdef-7-staged-0-      an output file that is not yet in place
// 	2-abcdef-7-piece-0-eJy…   the first chunk of the manifest, in base64
// 	2-abcdef-7-last-1-Qk3…    the final chunk; the manifest is complete once all its chunks exist

const (
	// manifestChunkBytes is the number of manifest bytes that are encoded in one file name. The whole name must fit in
	// 255 bytes.
	manifestChunkBytes = 150
	// maxManifestChunks limits the file names that one manifest is spread over. A larger manifest is stored as the
	// content of a file.
	maxManifestChunks = 128
	// maxManifestBytes limits how much of a manifest file is read, because another job's program could have
	// replaced the file.
	maxManifestBytes = 256 << 20
	// writerTagLength is the length of a writer's tag.
	writerTagLength = 6
)

// epochManifest is the record that commits an epoch. Its content is split into chunks, and each chunk is encoded in the
// name of an empty file. The files must be empty because Polars refuses a data folder that has a non-empty file
// other than data, even a hidden one.
type epochManifest struct {
	files   []*workpb.OutputFile
	offsets []byte // nil before the first epoch
}

// writerID names one writer of a stream. The term is one higher than that of the previous writer. The tag is random,
// because two writers may choose the same term.
type writerID struct {
	term      uint64
	randomTag string
}

// epochID identifies an epoch of one writer. A new writer continues the epoch numbers of the previous writer.
type epochID struct {
	writerID
	number uint64
}

func (a epochID) compare(b epochID) int {
	return cmp.Or(cmp.Compare(a.term, b.term), cmp.Compare(a.randomTag, b.randomTag), cmp.Compare(a.number, b.number))
}

// progressEntryKind says what a file in the progress folder is.
type progressEntryKind string

const (
	writerAnnouncementEntry progressEntryKind = "writer" // announces a writer
	stagedFileEntry         progressEntryKind = "staged" // an output file
	manifestChunkEntry      progressEntryKind = "piece"  // a chunk of a manifest
	finalChunkEntry         progressEntryKind = "last"   // a manifest's last chunk; empty for a large manifest
	largeManifestEntry      progressEntryKind = "large"  // holds a large manifest
)

// progressEntry is a file in the progress folder.
type progressEntry struct {
	epochID
	fileName    string
	kind        progressEntryKind
	chunkIndex  int    // the chunk's position in its manifest
	chunkBase64 string // the chunk's content, in base64
}

func (a epochID) entryName(kind progressEntryKind, index int, text string) string {
	return fmt.Sprintf("%d-%s-%d-%s-%d-%s", a.term, a.randomTag, a.number, kind, index, text)
}

// parseProgressEntry reverses entryName. It returns false for another program's file.
func parseProgressEntry(name string) (progressEntry, bool) {
	fields := strings.SplitN(name, "-", 6)
	if len(fields) < 6 || !isSinglePathElement(name) {
		return progressEntry{}, false
	}
	e := progressEntry{fileName: name, chunkBase64: fields[5]}
	_, err := fmt.Sscan(strings.Join(fields[:5], " "), &e.term, &e.randomTag, &e.number, &e.kind, &e.chunkIndex)
	return e, err == nil
}

// progressEntries are sorted by writer, epoch and index.
type progressEntries []progressEntry

// listProgressEntries returns the entries of the progress folder, in order.
func (e *epochCommitter) listProgressEntries(ctx context.Context) (found progressEntries, _ error) {
	names, err := e.progress.list(ctx)
	for _, name := range names {
		if entry, ok := parseProgressEntry(name); ok {
			found = append(found, entry)
		}
	}
	slices.SortFunc(found, func(a, b progressEntry) int {
		return cmp.Or(a.compare(b.epochID), cmp.Compare(a.chunkIndex, b.chunkIndex))
	})
	return found, err
}

func (all progressEntries) nameSet() map[string]bool {
	names := make(map[string]bool, len(all))
	for _, entry := range all {
		names[entry.fileName] = true
	}
	return names
}

// announcedWriters returns the announced writers, in order.
func (all progressEntries) announcedWriters() (writers []writerID) {
	for _, entry := range all {
		if entry.kind == writerAnnouncementEntry {
			writers = append(writers, entry.writerID)
		}
	}
	return writers
}

// completeManifests returns the chunks of each complete manifest of an announced writer, in order.
func (all progressEntries) completeManifests() (complete []progressEntries) {
	writers := all.announcedWriters()
	chunks := map[epochID]progressEntries{}
	for _, entry := range all {
		switch before := chunks[entry.epochID]; {
		case entry.kind == manifestChunkEntry:
			chunks[entry.epochID] = append(before, entry)
		case entry.kind == finalChunkEntry && entry.chunkIndex == len(before) && slices.Contains(writers, entry.writerID):
			complete = append(complete, append(before, entry))
		}
	}
	return complete
}

// obsoleteAfter returns the names of the entries that can be deleted once the given epoch's files are in place.
func (all progressEntries) obsoleteAfter(placed epochID) (names []string) {
	for _, entry := range all {
		announcesWriter := entry.kind == writerAnnouncementEntry && entry.writerID == placed.writerID
		order := entry.compare(placed)
		isSuperseded := order < 0 && !announcesWriter
		isPublished := order == 0 && entry.kind == stagedFileEntry
		if isSuperseded || isPublished {
			names = append(names, entry.fileName)
		}
	}
	return names
}

// createProgressEntries durably creates one file for each name, all with the given content.
func (e *epochCommitter) createProgressEntries(ctx context.Context, content []byte, names ...string) error {
	to := e.progress.newStager(ctx)
	create := func(name string) error {
		if err := to.createFile(name); err != nil {
			return err
		}
		if _, err := to.Write(content); err != nil {
			return err
		}
		_, err := to.endFile()
		return err
	}

	for _, name := range names {
		if err := create(name); err != nil {
			to.abandon(nil)
			return fmt.Errorf("record the stream's progress: %w", err)
		}
	}
	return to.waitDurable()
}

// writeManifest stores the current epoch's manifest.
func (e *epochCommitter) writeManifest(ctx context.Context, m *epochManifest) error {
	data, err := m.encode()
	if err != nil {
		return err
	}
	if len(data) > maxManifestChunks*manifestChunkBytes {
		if err := e.createProgressEntries(ctx, data, e.currentEpoch.entryName(largeManifestEntry, 0, "")); err != nil {
			return err
		}
		data = nil
	}

	var names []string
	for ; len(data) > manifestChunkBytes; data = data[manifestChunkBytes:] {
		chunk := base64.RawURLEncoding.EncodeToString(data[:manifestChunkBytes])
		names = append(names, e.currentEpoch.entryName(manifestChunkEntry, len(names), chunk))
	}
	names = append(names, e.currentEpoch.entryName(finalChunkEntry, len(names), base64.RawURLEncoding.EncodeToString(data)))
	return e.createProgressEntries(ctx, nil, names...)
}

// readManifest reverses writeManifest. It fails if the manifest lists a file that doesn't belong to this stream.
func (e *epochCommitter) readManifest(ctx context.Context, chunks progressEntries) (*epochManifest, error) {
	var text bytes.Buffer
	for _, chunk := range chunks {
		text.WriteString(chunk.chunkBase64) // manifestChunkBytes is a multiple of 3, so the texts can be joined
	}
	from := base64.NewDecoder(base64.RawURLEncoding, &text)
	if text.Len() == 0 { // a large manifest is the content of a file
		content, err := e.progress.read(ctx, chunks[0].entryName(largeManifestEntry, 0, ""))
		if err != nil {
			return nil, err
		}
		defer content.Close()
		from = content
	}

	m, err := decodeManifest(from)
	if err != nil {
		return nil, fmt.Errorf("read the stream's progress from %s in %s: %w", e.output.progressFolderName(), e.output.path, err)
	}
	for _, file := range m.files {
		name := file.GetName()
		if !isCleanLocalPath(name) || hasDotSegments(name) || !strings.HasPrefix(filepath.Base(name), "part-"+e.output.commitName+"-") {
			return nil, e.output.forgedCommitError(name)
		}
	}
	return m, nil
}

// manifestCompressors is a pool of zlib writers. They are reused because each takes a megabyte of memory.
var manifestCompressors = sync.Pool{New: func() any { return zlib.NewWriter(nil) }}

// encode serializes the manifest's files, followed by its committed offsets. The result is compressed and has a
// checksum.
func (m *epochManifest) encode() ([]byte, error) {
	var data bytes.Buffer
	to := manifestCompressors.Get().(*zlib.Writer)
	defer manifestCompressors.Put(to)
	to.Reset(&data)
	_, errFiles := protodelim.MarshalTo(to, &workpb.CommitList{Files: m.files})
	_, errOffsets := to.Write(m.offsets)
	err := errors.Join(errFiles, errOffsets, to.Close())
	return store.PrependFormatVersion(data.Bytes()), err
}

// decodeManifest reverses epochManifest.encode.
func decodeManifest(stored io.Reader) (*epochManifest, error) {
	data, err := io.ReadAll(io.LimitReader(stored, maxManifestBytes))
	if err != nil {
		return nil, err
	}
	data, err = store.StripFormatVersion(data)
	if err != nil {
		return nil, err
	}

	unpacked, err := zlib.NewReader(bytes.NewReader(data))
	if err != nil {
		return nil, err
	}
	from := bufio.NewReader(io.LimitReader(unpacked, maxManifestBytes))
	list := &workpb.CommitList{}
	if err := (protodelim.UnmarshalOptions{MaxSize: maxManifestBytes}).UnmarshalFrom(from, list); err != nil {
		return nil, err
	}
	offsets, err := io.ReadAll(from)
	if len(offsets) == 0 {
		offsets = nil
	}
	return &epochManifest{files: list.GetFiles(), offsets: offsets}, err
}
