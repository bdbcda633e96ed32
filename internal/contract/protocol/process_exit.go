package protocol

import "time"

const (
	// ProcessExitGracePeriod is how long an idle Python process or warm program may take to exit after its input is
	// closed.
	ProcessExitGracePeriod = 30 * time.Second
	// ProcessShutdownTimeout is how long others should expect a worker to need for ending such a process. It includes
	// the time to kill a process that exceeds ProcessExitGracePeriod.
	ProcessShutdownTimeout = ProcessExitGracePeriod + 10*time.Second
)
