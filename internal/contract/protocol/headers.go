package protocol

// WorkerNameHeader is the gRPC metadata key under which a worker sends its name when it opens a session. A standby refuses
// the session without reading a message, but counts the distinct workers that call it.
const WorkerNameHeader = "millrace-worker-bin"
