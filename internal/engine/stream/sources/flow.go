package sources

import "time"

// measureEvery is how often a source is asked where its fragments end.
const measureEvery = 250 * time.Millisecond

// flow describes the input that a source has not read yet. The rate of reading can't stand in for the arrival
// rate, because under backpressure it only shows the speed of the job.
type flow struct {
	measured bool    // the source reports arrivals; otherwise input counts as arrived when read
	arrived  float64 // bytes
	unit     float64 // bytes per position: 1 in files, and the mean size of recent messages in topics
}

// Flow returns two sizes in bytes, which are estimates for topics. Arrived is how much the input has grown since
// the reading began. Backlog is the input that is unread, or waits in the buffer.
func (b *Buffer) Flow() (arrived, backlog int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	var unread int64
	for fragment, size := range b.unread {
		if b.fragments[fragment].IsZero() {
			unread += size
		}
	}
	return int64(b.flow.arrived), b.bytes + int64(float64(unread)*b.flow.unit)
}

// arrive notes that the input has grown by some bytes or messages.
func (b *Buffer) arrive(positions int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.flow.arrived += float64(positions) * b.flow.unit
}

// setUnit sets the bytes per position. A source that calls it must report arrivals.
func (b *Buffer) setUnit(bytes float64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.flow.measured, b.flow.unit = true, bytes
}

// measure reports the growth of the open files.
func (r *tailer) measure() {
	for _, t := range r.order {
		if t.file == nil {
			continue
		}
		if info, err := t.file.Stat(); err == nil {
			t.measure(info.Size())
		}
	}
}

// measure reports the file's current size.
func (t *tail) measure(size int64) {
	if t.compressed() {
		return
	}
	if size > t.largest {
		t.to.arrive(size - t.largest)
		t.largest = size
	}
	t.to.setUnread(t.id, size-t.read)
}
