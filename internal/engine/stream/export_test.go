package stream

// MaxTableSnapshotBytes lets tests lower the limit on a snapshot.
var MaxTableSnapshotBytes = &maxTableSnapshotBytes
