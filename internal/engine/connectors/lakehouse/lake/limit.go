package lake

import "fmt"

// LimitError is the error for a file that may be valid, but is larger than Millrace reads. Readers must not report such
// a file as damaged.
type LimitError string

// LimitErrorf returns a LimitError. The text says what is too large, and names the limit.
func LimitErrorf(format string, args ...any) error { return LimitError(fmt.Sprintf(format, args...)) }

// Error implements error. The text continues the name of a file or a table.
func (l LimitError) Error() string { return "exceeds a limit of Millrace: " + string(l) }
