package sources

import "time"

// BacklogPollInterval is how often a source checks the current end position of its fragments.
const BacklogPollInterval = 250 * time.Millisecond

// arrivalMeter measures how much input arrives at a source, whether or not it has been read. The read rate is no
// substitute for the arrival rate, because under backpressure it only shows the speed of the job.
type arrivalMeter struct {
	isReportedBySource bool    // the source calls Buffer.RecordArrival; if false, input is counted when it is read
	arrivedBytes       float64 // the total number of bytes that have arrived
	bytesPerPosition   float64 // bytes per position: 1 in files, and the mean size of recent messages in topics
}

// ArrivalMetrics returns how many bytes have arrived since reading began, and the size of the backlog in bytes. The
// backlog is the input that is unread or still in the buffer. For topics, both numbers are estimates.
func (b *Buffer) ArrivalMetrics() (arrived, backlog int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	var unread int64
	for fragment, size := range b.unreadByFragment {
		if b.idleSince[fragment].IsZero() {
			unread += size
		}
	}
	return int64(b.arrivalMeter.arrivedBytes), b.bufferedBytes + int64(float64(unread)*b.arrivalMeter.bytesPerPosition)
}

// RecordArrival records that the input has grown by the given number of positions, which are bytes or messages.
func (b *Buffer) RecordArrival(positions int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.arrivalMeter.arrivedBytes += float64(positions) * b.arrivalMeter.bytesPerPosition
}

// SetBytesPerPosition sets how many bytes one position stands for. A source that calls it must also call RecordArrival
// whenever its input grows.
func (b *Buffer) SetBytesPerPosition(bytes float64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.arrivalMeter.isReportedBySource = true
	b.arrivalMeter.bytesPerPosition = bytes
}

// recordFileGrowth reports to the buffer how much the open files have grown. It runs while Buffer.Put is blocked, so
// that arrivals are still measured under backpressure.
func (t *tailer) recordFileGrowth() {
	for _, f := range t.trackedFiles {
		if f.file == nil {
			continue
		}
		if info, err := f.file.Stat(); err == nil {
			f.recordSize(info.Size())
		}
	}
}

// recordSize takes the file's current size, and reports to the buffer how much the file has grown and how much is
// unread.
func (f *tailedFile) recordSize(size int64) {
	if f.isCompressed() { // its positions count decompressed bytes, whose total is unknown until the end is reached
		f.recordSeenBytes(f.readOffset + 1)
		return
	}
	f.recordSeenBytes(size)
	if size > f.maxSeenSize {
		f.buffer.RecordArrival(size - f.maxSeenSize)
		f.maxSeenSize = size
	}
	f.buffer.SetUnread(f.fragmentID, size-f.readOffset)
}
