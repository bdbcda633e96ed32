package sources

import (
	"cmp"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"

	"github.com/cespare/xxhash/v2"

	"github.com/millrace/millrace/internal/engine/source/fileid"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Neither its name nor its time proves that a rotated file is new: logrotate gives the newest file the lowest number and
// Log4j the highest, and touching or compressing an old archive makes it look recent. So whenever the stream begins to
// follow a file, it records how the existing archives of that log begin. rotation_missed.go recognizes them by that.

// maxRecordedArchives limits the archives that are recorded for a log, because each commit stores them.
const maxRecordedArchives = 64

// archiveHash identifies an archive by the first fileid.HeadBytes of its text.
func archiveHash(start []byte) string { return fmt.Sprintf("%08x", uint32(xxhash.Sum64(start))) }

// logPath returns the path that the file had before any rotation.
func (f newFile) logPath() string { return pathBeforeRotation(cmp.Or(f.formerPath, f.path)) }

// hashArchives returns the value of KnownFile.Archives for each of the new files' logs that has archives.
func (t *tailer) hashArchives(newFiles []newFile) map[string]string {
	// The archives lie beside the log, or beside the target of its link.
	logByPath := map[string]string{}
	var logs []*rotatedLog
	for _, added := range newFiles {
		logByPath[added.logPath()] = added.logPath()
		logs = append(logs, &rotatedLog{path: added.logPath()})
	}
	for _, linked := range t.findLinkedLogs(logs) {
		maps.Copy(logByPath, linked.linkByTarget)
	}

	hashesByLog := map[string]string{}
	for log, archives := range t.listArchives(logByPath) {
		slices.SortFunc(archives, func(a, b *workpb.Fragment) int {
			return cmp.Compare(b.GetModifiedUnixNanos(), a.GetModifiedUnixNanos())
		})
		var hashes []string
		for _, archive := range archives[:min(len(archives), maxRecordedArchives)] {
			file, _, err := t.source.openAnyFile(archive, true)
			if file == nil || err != nil { // a search can't read it either
				continue
			}
			if start, err := file.readRange(0, fileid.HeadBytes); err == nil {
				hashes = append(hashes, archiveHash(start))
			}
			file.Close()
		}
		hashesByLog[log] = strings.Join(hashes, " ")
	}
	return hashesByLog
}

// listArchives returns, by log, the files whose names add a number or a date to one of the given paths.
func (t *tailer) listArchives(logByPath map[string]string) map[string][]*workpb.Fragment {
	folders := map[string]bool{}
	for path := range logByPath {
		folders[filepath.Dir(path)] = true
	}

	byLog := map[string][]*workpb.Fragment{}
	for folder := range folders {
		entries, _ := t.source.DataRoots.ReadDir(folder) // a search reports the error
		for _, entry := range entries {
			path := filepath.Join(folder, entry.Name())
			for _, original := range namesBeforeRotation(path) {
				log, isLog := logByPath[original]
				if !isLog {
					continue
				}
				generation, _ := logGeneration(path, original)
				if info, err := t.source.DataRoots.Lstat(path); generation != "" && err == nil && info.Mode().IsRegular() {
					archive := &workpb.Fragment{Path: path, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano()}
					byLog[log] = append(byLog[log], archive)
				}
			}
		}
	}
	return byLog
}

// storeArchives keeps each log's archives with the given fragment, and removes the earlier list from its other fragments.
func (b *Buffer) storeArchives(archivesByLog, fragmentByLog map[string]string) {
	if len(archivesByLog) == 0 {
		return
	}
	b.lock.Lock()
	defer b.lock.Unlock()
	for id, known := range b.knownFiles.Files {
		switch log := known.logPath(); fragmentByLog[log] {
		case "":
			continue
		case id:
			known.Archives = archivesByLog[log]
		default:
			known.Archives = ""
		}
		b.knownFiles.Files[id] = known
	}
}

// hadArchive reports whether a file begins like one of the log's recorded archives.
func (log *rotatedLog) hadArchive(c *candidateFile) bool {
	return slices.ContainsFunc(log.fragments, func(f *soughtFragment) bool { return strings.Contains(f.Archives, c.archiveHash) })
}
