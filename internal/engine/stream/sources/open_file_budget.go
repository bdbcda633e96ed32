package sources

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/internal/base/connlimit"
)

// runningTailers counts the tailers in this process, which share its descriptors.
var runningTailers atomic.Int64

// openFileBudget returns how many files a tailer may keep open. All tailers together use at most half of the process's
// descriptors, which leaves the rest for connections, programs and outputs.
func openFileBudget() int {
	return max(connlimit.MaxFiles()/2/int(max(runningTailers.Load(), 1)), 1)
}

// makeRoomForFile closes files if the tailer has used up its budget. A closed file may be deleted before it is
// opened again, which is least likely for those that grew longest ago. It frees a quarter of the budget at once, so that
// a backlog isn't sorted again for each of its files.
func (t *tailer) makeRoomForFile() {
	if t.openFileCount < t.openFileBudget {
		return
	}

	open := slices.DeleteFunc(slices.Clone(t.trackedFiles), func(f *tailedFile) bool { return f.file == nil })
	slices.SortStableFunc(open, func(a, b *tailedFile) int { return a.lastWrittenAt().Compare(b.lastWrittenAt()) })
	t.openFileCount = len(open)
	for _, f := range open {
		if t.openFileCount <= t.openFileBudget*3/4 {
			break
		}
		// A missing file may not be found again, so it stays open until all of its records are delivered.
		hasRecordsLeft := f.readOffset < max(f.listedSize, f.sizeAtLastRead) || f.hasPendingMultilineRecord()
		if !f.isMissing || !hasRecordsLeft {
			f.close()
			t.openFileCount--
		}
	}
}

// lastWrittenAt estimates when the file last grew. For a backlog, lastGrewAt is only the time of its discovery.
func (f *tailedFile) lastWrittenAt() time.Time {
	if f.readOffset > f.initialSize {
		return f.lastGrewAt
	}
	return f.modifiedAt
}
