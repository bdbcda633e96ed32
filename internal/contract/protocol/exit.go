package protocol

import "time"

const (
	// ExitGrace is how long an idle Python process or warm program may take to exit after its input is closed.
	ExitGrace = 30 * time.Second
	// ExitWithin is how long others should expect a worker to need for ending such a process. It includes the time
	// to kill a process that exceeds ExitGrace.
	ExitWithin = ExitGrace + 10*time.Second
)
