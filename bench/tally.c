/* The cheapest script for MISC_CHECK: adds one to the first word of the file COUNTS, which the build names.
 */
#include <fcntl.h>
#include <sys/mman.h>

int main(void) {
    __sync_fetch_and_add((long *)mmap(0, 8, PROT_READ | PROT_WRITE, MAP_SHARED, open(COUNTS, O_RDWR), 0), 1);
    return 0;
}
