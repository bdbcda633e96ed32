package slurm

import (
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
)

const (
	// maxEndedLogs is the number of ended workers whose logs are kept.
	maxEndedLogs = 20
	// maxLogBytes is the size at which a running worker's log is truncated.
	maxLogBytes = 8 << 20
	// tailBytes is how much of the end of a log is read to find the last line.
	tailBytes = 4 << 10

	logSuffix = ".log"
)

// logFolder has a log for each worker that has run. Its methods ignore errors, because a pool can work
// without logs.
type logFolder string

func (f logFolder) path(worker string) string { return filepath.Join(string(f), worker+logSuffix) }

// pruneLogs removes old logs beyond maxEndedLogs, and truncates logs beyond maxLogBytes. It returns the ended workers
// that still have a log, oldest first.
func (f logFolder) pruneLogs(isLive map[string]bool) (workers []string) {
	var ended []fs.FileInfo
	entries, _ := os.ReadDir(string(f))
	for _, entry := range entries {
		worker, isLog := strings.CutSuffix(entry.Name(), logSuffix)
		switch info, err := entry.Info(); {
		case err != nil || !isLog:
		case !isLive[worker]:
			ended = append(ended, info)
		case info.Size() > maxLogBytes:
			_ = os.Truncate(f.path(worker), 0)
		}
	}

	slices.SortFunc(ended, func(a, b fs.FileInfo) int { return a.ModTime().Compare(b.ModTime()) })
	for i, info := range ended {
		if worker := strings.TrimSuffix(info.Name(), logSuffix); i < len(ended)-maxEndedLogs {
			_ = os.Remove(f.path(worker))
		} else {
			workers = append(workers, worker)
		}
	}
	return workers
}

// lastLine returns the last line of a worker's log, or an empty string.
func (f logFolder) lastLine(worker string) string {
	file, err := os.Open(f.path(worker))
	if err != nil {
		return ""
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return ""
	}

	tail := make([]byte, tailBytes)
	n, _ := file.ReadAt(tail, max(info.Size()-tailBytes, 0))
	text := strings.TrimSpace(strings.ToValidUTF8(string(tail[:n]), ""))
	return text[strings.LastIndexByte(text, '\n')+1:]
}
