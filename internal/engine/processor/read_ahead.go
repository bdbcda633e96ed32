package processor

// readAheadDivisor is the ratio between the input that a reader has passed on, and the next piece that it passes on.
const readAheadDivisor = 4

// ReadAheadLimit returns the size of the next piece of an input whose batch may end soon (see Input.MayEndSoon), given
// the size of the earlier pieces. Each step prepares a piece or two in advance, and that work is lost when a call
// fails. Pieces therefore begin at the given minimum and grow with the batch's progress, so that the loss stays
// proportional to the useful work.
func ReadAheadLimit(passedOn, minimum int64) int64 {
	return max(passedOn/readAheadDivisor, minimum)
}
