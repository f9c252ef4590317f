// Snappy for the prebuilt RocksDB, from the sources in librocksdb-sys.
#include "snappy/snappy.cc"
#include "snappy/snappy-sinksource.cc"

namespace snappy {

// These sources have a default argument where the version that RocksDB was built with has an overload.
size_t Compress(Source* reader, Sink* writer) { return Compress(reader, writer, CompressionOptions()); }

}  // namespace snappy
