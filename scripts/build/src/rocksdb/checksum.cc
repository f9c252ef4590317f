// RocksDB's CRC-32C, compiled twice on x86-64: with the CPU's checksum instructions, and without them for a CPU that has
// none. Which one runs is decided at run time. All headers come first: their inline functions may be linked into code
// that runs on every CPU.
#include "util/crc32c.h"

#include <array>
#include <cstdint>
#include <string>
#include <utility>

#include "port/lang.h"
#include "util/coding.h"
#include "util/math.h"

#if defined(__x86_64__)

#include <nmmintrin.h>
#include <wmmintrin.h>

#include "util/crc32c_arm64.h"

#pragma GCC push_options
#pragma GCC target("sse4.2,pclmul")
// Not every compiler lets the pragma define these for the preprocessor.
#undef __SSE4_2__
#undef __PCLMUL__
#define __SSE4_2__ 1
#define __PCLMUL__ 1
#define crc32c crc32c_with_instructions
#include "util/crc32c.cc"
#undef crc32c
#undef __SSE4_2__
#undef __PCLMUL__
#pragma GCC pop_options

#define crc32c crc32c_portable
#include "util/crc32c.cc"
#undef crc32c

namespace ROCKSDB_NAMESPACE::crc32c {

static bool HasInstructions() { return __builtin_cpu_supports("sse4.2") && __builtin_cpu_supports("pclmul"); }

uint32_t Extend(uint32_t crc, const char* data, size_t size) {
  return HasInstructions() ? crc32c_with_instructions::Extend(crc, data, size)
                           : crc32c_portable::Extend(crc, data, size);
}

uint32_t Crc32cCombine(uint32_t crc1, uint32_t crc2, size_t crc2len) {
  return crc32c_portable::Crc32cCombine(crc1, crc2, crc2len);
}

std::string IsFastCrc32Supported() {
  return HasInstructions() ? crc32c_with_instructions::IsFastCrc32Supported()
                           : crc32c_portable::IsFastCrc32Supported();
}

}  // namespace ROCKSDB_NAMESPACE::crc32c

#else

// On arm64 RocksDB asks the CPU itself, as soon as the compiler may use the instructions.
#if defined(__aarch64__)
#include <arm_acle.h>
#include <arm_neon.h>
#pragma GCC target("arch=armv8-a+crc+crypto")
#undef __ARM_FEATURE_CRC32
#undef __ARM_FEATURE_CRYPTO
#define __ARM_FEATURE_CRC32 1
#define __ARM_FEATURE_CRYPTO 1
#endif
#include "util/crc32c_arm64.cc"
#include "util/crc32c.cc"

#endif
